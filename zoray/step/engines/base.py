"""The default engine, which is also the interface of the others."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from zoray.schema import RunConfig
from zoray.schema.replica_keys import EngineKeys

if TYPE_CHECKING:
    import psutil
    from torch import nn

    from zoray.model.replica import MakeProber
    from zoray.model.weights.checkpoint import Checkpoint
    from zoray.step.rollouts.player import Sampler


class Engine:
    """Runs the model with `transformers`, in the replica's own process."""

    def __init__(self, config: RunConfig) -> None:
        self._keys = EngineKeys.of(config)

    def load_base(self, labels: Mapping[str, Any]) -> Checkpoint:
        """Load the base model, as far as a replica has it. `labels` are the arguments of `load_checkpoint`."""
        from zoray.model.weights.adapter_source import only_whole_weights
        from zoray.model.weights.checkpoint import load_checkpoint

        with only_whole_weights(self._keys):
            return load_checkpoint(self._keys, **labels)

    def release_base(self, model: nn.Module) -> None:
        """Drop what a replica does not need of the base model, once the trained parameters are chosen."""

    def runnable_model(self, model: nn.Module) -> nn.Module:
        """Return a replica's model in a form that this process can run, also backward."""
        return model

    @property
    def make_prober(self) -> MakeProber | None:
        """Return the argument `engine` of a `Replica`, or None if the replica runs its model itself."""
        return None

    def processes(self) -> list[psutil.Process]:
        """Return the other processes that compute for this replica."""
        return []

    def make_sampler(self) -> Sampler | None:
        """Return what samples for a policy gradient, or None if the replica's model does."""
        return None
