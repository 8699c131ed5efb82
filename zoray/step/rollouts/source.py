"""The interface of a source of samples, and the sources that generate nothing."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, cast

if TYPE_CHECKING:
    import torch
    from peft import LoraModel
    from torch import nn

    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.replica import Replica


class Source[Samples](ABC):
    """Turns a batch of examples into the samples of a loss. It may run the model, without gradients."""

    def start(self, replica: Replica) -> None:
        """Start what it needs beside the replica."""

    @abstractmethod
    def samples(self, replica: Replica, step: int, batch: Batch) -> Samples:
        """Return the samples. They depend on the arguments alone."""

    @abstractmethod
    def inputs(self, samples: Samples) -> Batch:
        """Return the rows that the backward pass will run."""

    def in_parts[T](self, replica: Replica, step: int, batch: Batch, work: Callable[[Samples], T]) -> Iterator[T]:
        """Yield the result of some work on the samples, or on parts of them if they do not fit into memory."""
        from zoray.model.forward.batch import in_parts

        return in_parts(batch, lambda part: work(self.samples(replica, step, part)))


@dataclass(frozen=True)
class Examples(Source["Batch"]):
    """The examples themselves, after `edit`, which may change or add tensors."""

    edit: Callable[[Replica, int, Batch], Batch] | None = None

    def samples(self, replica: Replica, step: int, batch: Batch) -> Batch:
        return self.edit(replica, step, batch) if self.edit else batch

    def inputs(self, samples: Batch) -> Batch:
        return samples


class Compared(NamedTuple):
    """Rows, and the reference model's negative log-likelihood of each."""

    batch: Batch
    reference: torch.Tensor


class WithReference(Source[Compared]):
    """The examples, scored by the reference model: the run's model at step 0."""

    def samples(self, replica: Replica, step: int, batch: Batch) -> Compared:
        return Compared(batch, reference_losses(replica, batch).sums)

    def inputs(self, samples: Compared) -> Batch:
        return samples.batch


def reference_losses(replica: Replica, batch: Batch) -> RowLosses:
    """Return the reference model's negative log-likelihoods of a batch's rows."""
    with as_reference(replica.model):
        return replica.prepared_runner.losses(batch)


def as_reference(model: nn.Module) -> AbstractContextManager[None]:
    """Return a context in which a model with an adapter computes as at step 0, where a new adapter adds nothing."""
    from zoray.model.weights.first_weights import at_first_weights, has_first_weights

    return at_first_weights(model) if has_first_weights(model) else without_adapter(model)


@contextmanager
def without_adapter(model: nn.Module) -> Iterator[None]:
    """Let a `PeftModel`, or a model with trained scales, compute as its base model during the block."""
    from zoray.model.forward.scaled import base_scales, scaled_forwards

    if scaled_forwards(model):
        with base_scales(model):
            yield
        return
    trained = {parameter: parameter.requires_grad for parameter in model.parameters()}
    tuner = cast("LoraModel", model.base_model)
    tuner.disable_adapter_layers()
    try:
        yield
    finally:
        tuner.enable_adapter_layers()
        for parameter, is_trained in trained.items():  # peft also thaws the adapters that `backprop_blocks` froze
            parameter.requires_grad_(is_trained)
