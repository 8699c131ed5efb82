"""`trainable: subspace`: small matrices between fixed bases in the layers. `subspace_layers` has the formula."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray.errors import ConfigError, reason
from zoray.schema.trainables import SubspaceConfig
from zoray.step.trainables.base import Trainable
from zoray.system.files import local_copy

if TYPE_CHECKING:
    import torch
    from torch import nn

    from zoray.data.base import Task


class Subspace(Trainable):
    """Subspace adapters: a few hundred trained parameters, between fixed bases."""

    @property
    def settings(self) -> SubspaceConfig:
        """Return the keys under `trainable.subspace`, or under its alias `trainable.core`."""
        (settings,) = vars(self.config.trainable).values()
        assert isinstance(settings, SubspaceConfig)
        return settings

    @property
    def starts_from_seed(self) -> bool:
        """Return True, except for a subclass: the bases are in the run's file."""
        return type(self) is Subspace

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Freeze everything. The adapters come with `attach`, when there are data."""
        return model.requires_grad_(False)

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task[Any]) -> bytes:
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
