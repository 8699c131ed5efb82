"""Imports what every run needs, so that Python writes its bytecode.

Compiling all installed modules takes minutes. Compiling these during the first run would make Ray's start time out.
"""

import importlib
import logging
import os
from contextlib import suppress

from ray.dashboard.utils import DashboardAgentModule, get_all_modules

from actors.cluster.preloaded import LIBRARIES

OF_COMMAND = ("launch.cli", "launch.training.repeat", "actors.coordinator.supervision.supervisor")

logging.disable(logging.WARNING)
for name in (*OF_COMMAND, *LIBRARIES, "ray.dashboard.agent", "ray.scripts.scripts"):
    importlib.import_module(name)
get_all_modules(DashboardAgentModule)
os.environ["DS_ACCELERATOR"] = "cpu"
with suppress(Exception):  # it is optional, and a run on shards says what is wrong with it
    importlib.import_module("deepspeed")
