"""How tests start commands: as forks that have done their imports, and on a Ray that is there already.

A test of a start itself uses `sys.executable`, or the fixture `fresh_workers`. So does one that sets a variable which a
library reads when it is imported.
"""

import os
import secrets
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

PYTHON = [sys.executable, "-P", str(Path(__file__).with_name("forked.py"))]
ZORAY = [*PYTHON, "-m", "zoray"]

TOKEN = secrets.token_hex(32)
"""The token of every Ray that this process talks to: Ray reads it once."""


@contextmanager
def running_ray(cpus):
    """Connect this process to a new Ray during the block. Its replicas get the present environment."""
    import ray

    from launch._internal.runtime.cluster import start_local_ray

    with patch.dict(os.environ, RAY_AUTH_TOKEN=TOKEN):
        start_local_ray(num_cpus=cpus, log_to_driver=False, logging_level="ERROR")
        try:
            yield
        finally:
            ray.shutdown()
