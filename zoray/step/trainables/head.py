"""`trainable: head` in a classification: a linear probe on the frozen model (`zoray.step.trainables.linear_probe`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray.errors import RunError
from zoray.schema import RunConfig
from zoray.step.trainables.base import Logits, Trainable

if TYPE_CHECKING:
    import torch
    from torch import nn

    from zoray.data.base import Task
    from zoray.model.replica import MakeProber
    from zoray.shards.sweeps import Sweeps
    from zoray.step.batches import Batches


class Head(Trainable):
    """A linear probe: one small trained matrix beside the frozen model's head."""

    needs_store = True

    @classmethod
    def for_run(cls, config: RunConfig) -> Head:
        return cls(config) if config.privacy is None else _PrivateHead(config)

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Freeze everything. The probe comes with `attach`, when there are data."""
        return model.requires_grad_(False)

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task[Any]) -> bytes:
        """Return the whitening, and the features of the training examples."""
        from zoray.shards.sweeps import Sweeps
        from zoray.step.batches import Batches
        from zoray.step.trainables.linear_probe import head_of
        from zoray.step.trainables.probe_whitening import make_probe_file

        model = runnable_model()
        batches = Batches(self.config, task, str(head_of(model).weight.device))
        return make_probe_file(model, task, batches.of_linear_probe(), self.store or Sweeps())

    def attach(self, model: nn.Module, file: bytes) -> nn.Module:
        from zoray.step.trainables.linear_probe import LinearProbe

        return LinearProbe(model, file)

    def make_prober(self, model: Any) -> MakeProber | None:
        from zoray.step.trainables.probe_losses import PenalizedProber

        return PenalizedProber if model.is_whitened else None

    def use_store(self, model: Any, store: Sweeps) -> None:
        model.store = store

    def batches(self, task: Task[Any], model: Any, device: str = "cpu") -> Batches:
        """Return the same examples in every step, as features."""
        from zoray.step.batches import CachedFeatures, StoredFeatures

        if model.is_whitened:
            return StoredFeatures(self.config, task, device, model.examples, model.read_all)
        return CachedFeatures(self.config, task, device, model.read)

    @staticmethod
    def inner_model(model: Any) -> nn.Module:
        frozen: nn.Module = model.model
        return frozen

    def merged(self, model: Any) -> Any:
        """Return the frozen model, with the probe added to its head."""
        from zoray.step.trainables.linear_probe import unwrap_probe

        return unwrap_probe(model.cpu(), adapter=False)

    def check_adapter_export(self, run: str) -> None:
        """Refuse a classification head: only with label words is the probe an adapter."""
        if self._keys.task.architecture == "classifier":
            what = f"{run} trained a classification head, which cannot be exported as an adapter."
            raise RunError(what, where="--adapter", advice="leave --adapter out")

    def save_adapter(self, model: Any, folder: Path, revision: str | None) -> Mapping[str, torch.Tensor]:
        """Write a LoRA adapter of the language model's head."""
        from zoray.step.trainables.adapter_files import save_peft_model
        from zoray.step.trainables.linear_probe import unwrap_probe

        return save_peft_model(unwrap_probe(model.cpu(), adapter=True), folder, revision, is_classifier=False)

    def compared_logits(self, model: Any) -> Logits:
        """Compare the logits of the labels alone: a probe computes no others."""
        from zoray.step.trainables.linear_probe import label_logits

        return partial(label_logits, model.words.cpu())


class _PrivateHead(Head):
    """A linear probe with `privacy`. It learns from clipped gradients of all rows, and its scale comes from none."""

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task[Any]) -> bytes:
        """Return the scale of the features of fixed texts."""
        from zoray.model.weights.heads import choose_head
        from zoray.step.trainables.private_probe import public_scale

        is_new = not choose_head(self._keys, task.num_labels, task.id2label).keep
        return public_scale(runnable_model(), task.tokenizer, self._keys.task, is_new)

    def attach(self, model: nn.Module, file: bytes) -> nn.Module:
        from zoray.step.trainables.private_probe import PrivateLinearProbe

        return PrivateLinearProbe(model, file)

    def merged(self, model: Any) -> Any:
        """Return the frozen model, with the probe as its head."""
        return model.cpu().merged()

    def batches(self, task: Task[Any], model: Any, device: str = "cpu") -> Batches:
        """Return secret samples, as features."""
        from zoray.step.batches import PrivateFeatures

        return PrivateFeatures(self.config, task, device, model.read)
