"""Zoray fine-tunes language models by exchanging seeds and scalars, on machines that come and go.

This package offers the names below, `zoray.config`, `zoray.rewards` and `zoray.errors`. Importing it loads neither Ray
nor torch. `zoray.train` starts a run, and `zoray.train_steps` trains without Ray.
"""

from __future__ import annotations

from importlib import import_module
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from zoray._core import __version__

if TYPE_CHECKING:
    from launch.control import Run as Run
    from launch.control import open as open
    from launch.control import train as train
    from zoray._core.data.base import Task as Task
    from zoray._core.data.encoders.base import Encoder as Encoder
    from zoray._core.evaluation import Metric as Metric
    from zoray._core.forward.loss import RowLosses as RowLosses
    from zoray._core.gradients.losses import Loss as Loss
    from zoray._core.gradients.losses import PassLoss as PassLoss
    from zoray._core.ledger.commits import Commit as Commit
    from zoray._core.ledger.commits import Pace as Pace
    from zoray._core.ledger.log import Ledger as Ledger
    from zoray._core.methods.probes import ProbeResult as ProbeResult
    from zoray._core.methods.probes import commit as commit
    from zoray._core.optimizers.adamw import AdamW as AdamW
    from zoray._core.optimizers.adamw import SlopeOptimizer as SlopeOptimizer
    from zoray._core.optimizers.muon import Muon as Muon
    from zoray._core.replica import Replica as Replica
    from zoray._core.schema.section import key as key
    from zoray._core.schema.tasks.base import TaskSection as TaskSection
    from zoray._core.step import train_steps as train_steps
    from zoray._core.update import exact as exact
    from zoray.errors import ZorayError as ZorayError

_HOMES = {
    "AdamW": "zoray._core.optimizers.adamw:AdamW",
    "Commit": "zoray._core.ledger.commits:Commit",
    "Encoder": "zoray._core.data.encoders.base:Encoder",
    "Ledger": "zoray._core.ledger.log:Ledger",
    "Loss": "zoray._core.gradients.losses:Loss",
    "Metric": "zoray._core.evaluation:Metric",
    "Muon": "zoray._core.optimizers.muon:Muon",
    "Pace": "zoray._core.ledger.commits:Pace",
    "PassLoss": "zoray._core.gradients.losses:PassLoss",
    "ProbeResult": "zoray._core.methods.probes:ProbeResult",
    "Replica": "zoray._core.replica:Replica",
    "RowLosses": "zoray._core.forward.loss:RowLosses",
    "SlopeOptimizer": "zoray._core.optimizers.adamw:SlopeOptimizer",
    "Task": "zoray._core.data.base:Task",
    "TaskSection": "zoray._core.schema.tasks.base:TaskSection",
    "ZorayError": "zoray.errors:ZorayError",
    "commit": "zoray._core.methods.probes:commit",
    "exact": "zoray._core.update.exact:",
    "key": "zoray._core.schema.section:key",
    "train_steps": "zoray._core.step:train_steps",
}

_OF_LAUNCH = {"Run": "launch.control:Run", "open": "launch.control:open", "train": "launch.control:train"}
"""They are not in `__all__`: `from zoray import *` must neither hide Python's `open` nor take the name `launch`."""

_MODULES = ("config", "errors", "rewards")

__all__ = [*_HOMES, "__version__"]


def __getattr__(name: str) -> Any:
    """Import a name on first use, so that `zoray --help` does not wait for torch."""
    if name in _OF_LAUNCH:
        import_module("zoray.own_process").require_own_packages()
        return resolve_name(_OF_LAUNCH[name])
    if name in _MODULES:
        return import_module(f"zoray.{name}")
    if name in _HOMES:
        return resolve_name(_HOMES[name])
    raise AttributeError(f"module 'zoray' has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*__all__, *_OF_LAUNCH, *_MODULES]
