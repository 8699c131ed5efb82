"""Importing this module ties the names `launch` and `actors` to Zoray's packages, whatever `sys.path` has.

Users have a `launch.py` or an `actors/` of their own, and their folder often comes first on the path: through
`PYTHONPATH`, `python -m`, or Ray, which puts the driver's working directory before all else in its workers. So every
process of Zoray imports this module first. `import zoray` alone does not, and leaves a program's own modules alone.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

from zoray.errors import ConfigError

PACKAGES = ("actors", "launch")
"""Zoray's top-level packages beside `zoray`."""

_ROOT = str(Path(__file__).absolute().parents[1])


class OwnProcess:
    """A base class whose unpickling imports this module: see `actors.cluster.remote`."""


def require_own_packages() -> None:
    """Raise a `ConfigError` if the program has already imported a module of its own under one of these names."""
    for name in sys.modules.keys() & PACKAGES:
        path = Path(getattr(sys.modules[name], "__file__", None) or name)
        if path.resolve() != Path(_ROOT, name, "__init__.py").resolve():
            what = f"This program has imported its own module `{name}`, and Zoray has a package of that name."
            raise ConfigError(what, where=str(path), advice="rename it, or use the command `zoray`")


class _Finder:
    """Finds Zoray's packages in the folder that has `zoray`."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, [_ROOT]) if name in PACKAGES else None


sys.meta_path.insert(0, _Finder)
