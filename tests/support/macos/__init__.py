"""Runs Python as on a Mac, as far as Zoray's own code can tell. `sitecustomize.py` says what that means."""

import os
from pathlib import Path

_HERE = Path(__file__).parent


def as_on_macos():
    """Return the environment of a process that lacks what only Linux has, as do all that it starts."""
    environment = {name: value for name, value in os.environ.items() if name != "ZORAY_FORK_SERVER"}
    return environment | {"PYTHONPATH": os.pathsep.join(map(str, (_HERE, _HERE.parents[2])))}
