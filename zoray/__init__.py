"""Zoray fine-tunes language models by exchanging seeds and scalars, on machines that come and go.

This package is the deterministic core. It does not import Ray, and a plain script can use it: see `zoray.replica`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from zoray.compat import aliases

if TYPE_CHECKING:
    from zoray.errors import ZorayError
    from zoray.forward.loss import RowLosses
    from zoray.ledger.commits import Commit
    from zoray.ledger.log import Ledger
    from zoray.methods.step import ProbeResult, commit
    from zoray.replica import Replica

__all__ = ["Commit", "Ledger", "ProbeResult", "Replica", "RowLosses", "ZorayError", "__version__", "commit"]
__version__ = "0.4.0"

aliases.install()

_MODULES = {
    "Commit": "zoray.ledger.commits",
    "Ledger": "zoray.ledger.log",
    "ProbeResult": "zoray.methods.step",
    "Replica": "zoray.replica",
    "RowLosses": "zoray.forward.loss",
    "ZorayError": "zoray.errors",
    "commit": "zoray.methods.step",
}


def __getattr__(name: str) -> Any:
    """Import the public names on first use, so that `zoray --help` does not wait for torch."""
    if name in _MODULES:
        return getattr(import_module(_MODULES[name]), name)
    raise AttributeError(f"module 'zoray' has no attribute {name!r}")
