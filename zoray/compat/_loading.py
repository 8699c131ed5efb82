"""Released functions of loading and batches that today's code does without."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from zoray._core.forward.score import Score
from zoray._core.run.identity import base_as_recorded
from zoray._core.user_code.functions import import_function

if TYPE_CHECKING:
    from torch import nn

    from zoray._core.data.base import Task
    from zoray._core.forward.batch import Batch
    from zoray._core.ledger.header import Header
    from zoray._core.plan import Plan
    from zoray._core.replica import Replica
    from zoray._core.schema import RunConfig


def attach_trainable(config: RunConfig, model: nn.Module, file: bytes) -> nn.Module:
    """Return the loaded model with the parameters that the run's core.safetensors describes."""
    from zoray._core.loading.load import attach_file

    return attach_file(config, model, file)


def device_of(config: RunConfig) -> str:
    """Return where a replica's weights are."""
    return config.device


def batch_for(task: Task, config: RunConfig, step: int, direction: int) -> Batch:
    """Return the batch of one direction of an SPSA run."""
    pass_number, index = divmod(direction, config.directions_per_pass)
    return cast("Plan", config.plan).batches(task, step, pass_number)[index]


def has_base(header: Header, replica: Replica) -> bool:
    """Return whether a replica at step 0 has the weights that a ledger began with."""
    return bool(header["identity"]["base"] == base_as_recorded(header, replica))


def load_function(name: str, where: str = "objective", folder: str | None = None) -> Score:
    """Return the score that `package.module:function` names. See `functions.import_function`."""
    function, identity = import_function(name, where, folder)
    return Score(name, function, 0.0, identity)
