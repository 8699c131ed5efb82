"""The interface of a kind of trainable."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from zoray.errors import RunError
from zoray.schema import RunConfig
from zoray.schema.replica_keys import TrainableKeys

if TYPE_CHECKING:
    import torch
    from torch import nn

    from zoray.data.base import Task
    from zoray.model.forward.batch import Batch
    from zoray.model.replica import MakeProber
    from zoray.shards.sweeps import Sweeps
    from zoray.step.batches import Batches

Logits = Callable[["nn.Module", "Batch"], "torch.Tensor"]
"""A function that runs a model on a batch."""


class Trainable:
    """What a replica and `zoray export` do with the trained parameters. Only `select` must be written.

    A replica calls `select`, `make_file` (the run's first replica alone), `attach` and `batches`, in this order.
    `config` has all keys, for a user's subclass. Zoray's own kinds read only `_keys` on a replica.

    Attributes:
        needs_store: Whether `make_file` runs the model in any weight store. `attach` must then add nothing to a block.
        store: That store during `make_file`, unless the weights are resident.
    """

    needs_store: ClassVar[bool] = False
    store: Sweeps | None = None

    def __init__(self, config: RunConfig) -> None:
        self.config = config

    @classmethod
    def for_run(cls, config: RunConfig) -> Trainable:
        """Return the trainable, in the form that the run's other keys need."""
        return cls(config)

    @cached_property
    def _keys(self) -> TrainableKeys:
        return TrainableKeys.of(self.config)

    # Training

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Return the loaded model, in which exactly the trained parameters require a gradient. It may add some.

        Args:
            new: Names of the parameters that the checkpoint did not have, such as a classification head's.
        """
        raise NotImplementedError

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task[Any]) -> bytes:
        """Return the run's core.safetensors, if `has_file`. With an external engine, `runnable_model` loads weights."""
        return b""

    def attach(self, model: nn.Module, file: bytes) -> nn.Module:
        """Return the model with the parameters that the run's file describes."""
        return model

    def make_prober(self, model: nn.Module) -> MakeProber | None:
        """Return what computes the attached model's losses at perturbed weights, or None for its own forward."""
        return None

    def use_store(self, model: nn.Module, store: Sweeps) -> None:
        """Tell the attached model of the replica's weight store, if it runs forwards outside of passes."""

    def batches(self, task: Task[Any], model: nn.Module, device: str = "cpu") -> Batches:
        """Return the batches of the run, for the model that `attach` has returned."""
        from zoray.step.batches import Batches

        return Batches(self.config, task, device)

    @staticmethod
    def inner_model(model: nn.Module) -> nn.Module:
        """Return the model that reads tokens, if `attach` has wrapped it in one that does not."""
        return model

    # Export

    @property
    def starts_from_seed(self) -> bool:
        """Return whether `select` and `attach` read no base weight, so that a replay needs none."""
        return False

    def merged(self, model: Any) -> Any:
        """Return the trained model as a plain Hugging Face model on the CPU. The argument may be changed."""
        return model.cpu()

    def check_adapter_export(self, run: str) -> None:
        """Raise RunError if `zoray export --adapter` cannot work for the run of this name."""
        if not self._keys.trainable_rule.is_adapter:
            raise RunError(f"{run} has no adapter.", where="--adapter", advice="leave --adapter out")

    def save_adapter(self, model: Any, folder: Path, revision: str | None) -> Mapping[str, torch.Tensor]:
        """Write the adapter as `peft` does, if `is_adapter`, and return its weights. `revision` is the base's."""
        raise NotImplementedError

    def compared_logits(self, model: nn.Module) -> Logits:
        """Return the logits by which a replica's model and its exports are compared."""
        from zoray.model.weights.outputs import logits_of

        return logits_of


class WithTokenRows(Trainable):
    """A trainable that also trains the rows of new tokens, where it leaves the embeddings or the head frozen."""

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task[Any]) -> bytes:
        from zoray.step.trainables.new_tokens import make_token_file

        return make_token_file(self._keys, runnable_model, task)

    def attach(self, model: nn.Module, file: bytes) -> nn.Module:
        from zoray.step.trainables.new_tokens import add_token_rows, tokens_in

        if file:
            add_token_rows(model, tokens_in(file))
        return model

    def merged(self, model: Any) -> Any:
        """Return the model, with those rows added to its embeddings and its head."""
        from zoray.step.trainables.new_tokens import merge_token_rows

        merge_token_rows(model)
        return self._merged_layers(model)

    def _merged_layers(self, model: Any) -> Any:
        return model.cpu()
