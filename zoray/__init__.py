"""Zoray fine-tunes language models by exchanging seeds and scalars, on machines that come and go.

This package offers the names below, `zoray.config`, `zoray.rewards` and `zoray.errors`. Importing it loads neither Ray
nor torch. `zoray.train` starts a run, and `zoray.train_steps` trains without Ray.

Its folders are the library, and import neither Ray, `actors` nor `launch`. Read `step/step.py` first. docs/design.md
has the tree, and follows a step through it.
"""

from __future__ import annotations

from importlib import import_module
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from zoray.system.release import __version__

if TYPE_CHECKING:
    from launch.control import Run as Run
    from launch.control import open as open
    from launch.control import train as train
    from zoray.data.base import Task as Task
    from zoray.data.encoders.base import Encoder as Encoder
    from zoray.errors import ZorayError as ZorayError
    from zoray.ledger.commits import Commit as Commit
    from zoray.ledger.commits import Pace as Pace
    from zoray.ledger.evaluation import Metric as Metric
    from zoray.ledger.log import Ledger as Ledger
    from zoray.model.forward.loss import RowLosses as RowLosses
    from zoray.model.replica import Replica as Replica
    from zoray.schema.section import key as key
    from zoray.schema.tasks.base import TaskSection as TaskSection
    from zoray.spsa.methods.probes import ProbeResult as ProbeResult
    from zoray.spsa.methods.probes import commit as commit
    from zoray.spsa.update import exact as exact
    from zoray.step.gradients.losses import Loss as Loss
    from zoray.step.gradients.losses import PassLoss as PassLoss
    from zoray.step.optimizers.adamw import AdamW as AdamW
    from zoray.step.optimizers.adamw import SlopeOptimizer as SlopeOptimizer
    from zoray.step.optimizers.muon import Muon as Muon
    from zoray.step.step import train_steps as train_steps

_HOMES = {
    "AdamW": "zoray.step.optimizers.adamw:AdamW",
    "Commit": "zoray.ledger.commits:Commit",
    "Encoder": "zoray.data.encoders.base:Encoder",
    "Ledger": "zoray.ledger.log:Ledger",
    "Loss": "zoray.step.gradients.losses:Loss",
    "Metric": "zoray.ledger.evaluation:Metric",
    "Muon": "zoray.step.optimizers.muon:Muon",
    "Pace": "zoray.ledger.commits:Pace",
    "PassLoss": "zoray.step.gradients.losses:PassLoss",
    "ProbeResult": "zoray.spsa.methods.probes:ProbeResult",
    "Replica": "zoray.model.replica:Replica",
    "RowLosses": "zoray.model.forward.loss:RowLosses",
    "SlopeOptimizer": "zoray.step.optimizers.adamw:SlopeOptimizer",
    "Task": "zoray.data.base:Task",
    "TaskSection": "zoray.schema.tasks.base:TaskSection",
    "ZorayError": "zoray.errors:ZorayError",
    "commit": "zoray.spsa.methods.probes:commit",
    "exact": "zoray.spsa.update.exact:",
    "key": "zoray.schema.section:key",
    "train_steps": "zoray.step.step:train_steps",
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
