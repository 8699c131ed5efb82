"""Imports what every run needs, so that Python writes its bytecode.

Compiling all installed modules takes minutes. Compiling these during the first run would make Ray's start time out.
"""

import importlib
import logging

from ray.dashboard.utils import DashboardAgentModule, get_all_modules

logging.disable(logging.WARNING)
for name in ("launch.cli", "actors.coordinator", "peft", "ray.dashboard.agent", "ray.scripts.scripts"):
    importlib.import_module(name)
get_all_modules(DashboardAgentModule)
