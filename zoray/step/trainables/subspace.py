"""`trainable: subspace`: small matrices between fixed bases in the layers. `subspace_layers` has the formula."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray.errors import ConfigError, reason
from zoray.schema.defaults import noise_factor
from zoray.schema.trainables import MAX_SUBSPACE_RANK, SubspaceConfig, TrainableSubspace
from zoray.step.trainables.base import Trainable
from zoray.system.files import local_copy

if TYPE_CHECKING:
    import torch
    from torch import nn

    from zoray.data.base import Task


_RATE = 1e-2
"""The rate for any model: the bases are scaled so that an epsilon of 0.001 changes a token's loss by about 0.1."""

_STEPS = 100

_STEPS_AT_FULL_RATE = 20
"""Most steps of a run with `_RATE`. Longer runs get a lower rate, because the noise of their steps adds up.

The best rates in a simulation: 0.01 for 20 steps, 0.004 for 100, 0.0025 for 400.
"""


class Subspace(Trainable):
    """Subspace adapters: a few hundred trained parameters, between fixed bases."""

    section = TrainableSubspace
    is_adapter = True
    chooses_spsa = True
    has_file = True
    compiles = False
    takes_seq2seq = False

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Default to steps of a fixed length, with the learning rate rounded to one significant digit."""
        rate = _RATE * noise_factor(given.get("max_steps") or _STEPS, _STEPS_AT_FULL_RATE)
        return {"method": "evolution", "learning_rate": float(f"{rate:.1g}"), "max_steps": _STEPS}

    @property
    def settings(self) -> SubspaceConfig:
        """Return the keys under `trainable.subspace`, or under its alias `trainable.core`."""
        (settings,) = vars(self.config.trainable).values()
        assert isinstance(settings, SubspaceConfig)
        return settings

    @property
    def lora_rank(self) -> int:
        return MAX_SUBSPACE_RANK

    @property
    def files(self) -> list[str]:
        """Return the bases of another run."""
        return [self.settings.file] if self.settings.file else []

    @property
    def starts_from_seed(self) -> bool:
        """Return True, except for a subclass: the bases are in the run's file."""
        return type(self) is Subspace

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Freeze everything. The adapters come with `attach`, when there are data."""
        return model.requires_grad_(False)

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task) -> bytes:
        """Return the bases U and V.

        Raises:
            ZorayError: The model or the data give none, or `trainable.subspace.file` cannot be read.
        """
        from safetensors import SafetensorError
        from safetensors.torch import load_file, save

        from zoray.step.trainables.new_tokens import warn_of_untrained
        from zoray.step.trainables.subspace_bases import find_bases

        if self.settings.file is None:
            model = runnable_model()
            warn_of_untrained(self._keys, model, task, "Use trainable: lora with optimizer: adamw")
            return save(dict(find_bases(model, task, self.settings, self._keys.seed)))
        try:
            return save(load_file(Path(local_copy(self.settings.file)).expanduser()))
        except (OSError, SafetensorError) as error:
            what = f"The bases cannot be read: {reason(error)}."
            advice = "Name core.safetensors of another run."
            raise ConfigError(what, where="trainable.subspace.file", advice=advice) from error

    def attach(self, model: nn.Module, file: bytes) -> nn.Module:
        """Return the model, with an adapter in each layer that the file has bases for."""
        from safetensors.torch import load

        from zoray.step.trainables.subspace_layers import add_subspaces

        add_subspaces(model, load(file))
        return model

    def merged(self, model: Any) -> Any:
        """Return the base model, with the adapters added to its weights."""
        from zoray.step.trainables.subspace_layers import merge_subspaces

        return merge_subspaces(model)

    def save_adapter(self, model: Any, folder: Path, revision: str | None) -> Mapping[str, torch.Tensor]:
        """Write an ordinary LoRA adapter."""
        from zoray.model.weights.peft import loadable_settings
        from zoray.step.trainables.adapter_files import write_adapter
        from zoray.step.trainables.subspace_layers import as_lora

        settings, weights = as_lora(model)
        settings.revision = revision
        write_adapter(loadable_settings(model, settings), weights, folder)
        return weights
