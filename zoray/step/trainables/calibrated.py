"""`trainable: calibrated`: LoRA whose factor A comes from the layers' inputs. `calibration` finds it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray.errors import ConfigError, RunError, reason, shorten
from zoray.schema.tasks import count_label_words
from zoray.schema.trainables import CalibratedConfig, LoraConfig, TrainableCalibrated
from zoray.step.trainables.base import Trainable
from zoray.step.trainables.lora import Continuing, add_adapters

if TYPE_CHECKING:
    import torch
    from torch import nn

    from zoray.data.base import Task
    from zoray.schema import RunConfig

_LORA_ALPHA = 16
"""As in AdamW's default LoRA, whose learning rate then suits. For SPSA, the whole scale is in A."""

_FLOAT16_SCALING = 64
"""In float16, A is divided by this and `lora_alpha` multiplied. Otherwise A x would overflow."""


_EXAMPLES = 128
_COMPLETIONS = 32
"""Defaults of `examples`, with labels and with rewards. A classification reads the first for each class but one."""


class Calibrated(Trainable):
    """LoRA on the output projections of the upper blocks. SPSA trains B alone, and a backward pass both factors."""

    needs_store = True

    @classmethod
    def for_run(cls, config: RunConfig) -> Calibrated:
        return _OnSavedAdapter(config) if config.from_adapter else cls(config)

    @property
    def settings(self) -> CalibratedConfig:
        assert isinstance(self.config.trainable, TrainableCalibrated)
        return self.config.trainable.calibrated

    @property
    def starts_from_seed(self) -> bool:
        """Return True, because A is in the run's file; except for a subclass, and for SPSA on a classifier.

        There the head and any new pooler are frozen, so no digest would tell that a replay has missed one.
        """
        has_frozen_head = self._is_for_spsa and self._keys.task.architecture == "classifier"
        return type(self) is Calibrated and not has_frozen_head

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Return the model wrapped by `peft`. The values of A come with `attach`, when there are data."""
        from zoray.model.weights.checkpoint import model_kind
        from zoray.step.trainables.calibrated_layers import add_head_adapter, output_projections

        keys = self._keys
        rank = self.settings.r
        alpha = rank * self._scaling if self._is_for_spsa else _LORA_ALPHA
        lora = LoraConfig(r=rank, lora_alpha=alpha, target_modules=list(output_projections(model)))
        model = add_adapters(model, lora, model_kind(keys), new)
        if self._is_for_spsa:
            for name, parameter in model.named_parameters():
                parameter.requires_grad_(".lora_B." in name)
            if keys.task.architecture == "classifier":
                add_head_adapter(model, rank)
        return model

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task[Any]) -> bytes:
        """Return the factors A.

        Raises:
            ZorayError: The model or the data give none.
        """
        from safetensors.torch import save

        from zoray.step.trainables.calibrated_layers import calibration_targets
        from zoray.step.trainables.calibration import find_factors
        from zoray.step.trainables.head_start import needs_probe

        model = runnable_model()
        self._warn_of_tokens(model, task)
        targets = calibration_targets(model)
        factors = find_factors(
            model,
            targets,
            task,
            rank=self.settings.r,
            examples=self.settings.examples or self._default_examples(task),
            seed=self._keys.seed,
            for_spsa=self._is_for_spsa,
            memory=self.store,
            for_classes=self._discriminates,
            is_probed=needs_probe(self.config, model),
        )
        factors |= {name: factors[name] / self._scaling for name, (_, block) in targets.items() if block is not None}
        return save({name: factor.bfloat16() for name, factor in factors.items()})

    def attach(self, model: nn.Module, file: bytes) -> nn.Module:
        """Return the model, with the file's factors in its adapters."""
        from safetensors import SafetensorError
        from safetensors.torch import load

        from zoray.step.trainables.calibrated_layers import write_factors

        try:
            factors = load(file)
        except SafetensorError as error:
            what = f"The run's calibration cannot be read: {reason(error)}."
            raise RunError(what, where="core.safetensors", advice="restore the file, or start a new run") from error
        write_factors(model, self._holders_of_a(model), factors)
        return model

    def _holders_of_a(self, model: Any) -> dict[str, nn.Module]:
        modules = model.get_base_model().named_modules()
        return {name: module.lora_A["default"] for name, module in modules if "lora_A" in module._modules}

    def _warn_of_tokens(self, model: nn.Module, task: Task[Any]) -> None:
        from zoray.step.trainables.new_tokens import warn_of_untrained

        warn_of_untrained(self._keys, model, task, "Use trainable: lora with optimizer: adamw")

    def merged(self, model: Any) -> Any:
        """Return the base model, with the adapters added to its weights."""
        from zoray.model.weights.peft import merge_lora
        from zoray.step.trainables.calibrated_layers import merge_head_adapter

        merge_head_adapter(model)
        return merge_lora(model)

    def save_adapter(self, model: Any, folder: Path, revision: str | None) -> Mapping[str, torch.Tensor]:
        """Write an ordinary LoRA adapter, with a classifier's head."""
        from zoray.step.trainables.adapter_files import save_peft_model
        from zoray.step.trainables.calibrated_layers import merge_head_adapter

        merge_head_adapter(model)
        return save_peft_model(model, folder, revision, self._keys.task.architecture == "classifier")

    def _default_examples(self, task: Task[Any]) -> int:
        if not self._discriminates:
            return _EXAMPLES if task.settings.has_targets else _COMPLETIONS
        classes = task.num_labels or count_label_words(task.settings)
        return _EXAMPLES * max(1, classes - 1)

    @property
    def _discriminates(self) -> bool:
        """Return whether A is made for SPSA on classes."""
        return self._is_for_spsa and self._keys.task.classifies

    @property
    def _scaling(self) -> int:
        """Return the part of A's scale that LoRA's scaling takes over."""
        return _FLOAT16_SCALING if self._is_for_spsa and self._keys.dtype == "float16" else 1

    @property
    def _is_for_spsa(self) -> bool:
        return not self.config.recipe_rules.backpropagates


class _OnSavedAdapter(Continuing, Calibrated):
    """Calibrated adapters for SPSA, on top of the frozen adapter of `from_adapter`. `stacked` has their layers."""

    @property
    def starts_from_seed(self) -> bool:
        return super().starts_from_seed and self._keys.task.architecture != "classifier"

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        from zoray.step.trainables.calibrated_layers import add_head_adapter, output_projections
        from zoray.step.trainables.stacked import stack_adapters

        has_values = not all(parameter.is_meta for parameter in model.parameters())
        names = list(output_projections(model))
        wrapped = self._with_saved(model, new)
        if has_values:
            self._saved.add_tokens(wrapped, ())  # before the calibration, which measures the model with them
        layers = {name: target.layer for name, target in output_projections(model).items()}
        if copied := [name for name in names if name not in layers]:
            what = f"The adapter has whole copies of {shorten(copied)}, on which no other adapter can go."
            raise ConfigError(what, where="trainable", advice="Set it to lora. Or name the merged model as model.")
        stack_adapters(wrapped, layers.values(), self.settings.r, self._scaling)
        if self._keys.task.architecture == "classifier":
            add_head_adapter(wrapped, self.settings.r)
        return wrapped

    def _holders_of_a(self, model: Any) -> dict[str, nn.Module]:
        from zoray.step.trainables.stacked import stacked_adapters

        return {name: adapter.A for name, adapter in stacked_adapters(model.get_base_model()).items()}

    def _warn_of_tokens(self, model: nn.Module, task: Task[Any]) -> None:
        if not self._saved.whole_weights:  # those may be the trained rows
            super()._warn_of_tokens(model, task)

    def merged(self, model: Any) -> Any:
        from zoray.step.trainables.new_tokens import merge_token_rows
        from zoray.step.trainables.stacked import join_adapters

        join_adapters(model)
        merge_token_rows(model)
        return super().merged(model)

    def save_adapter(self, model: Any, folder: Path, revision: str | None) -> Mapping[str, torch.Tensor]:
        from zoray.step.trainables.stacked import join_adapters

        join_adapters(model)
        return super().save_adapter(model, folder, revision)
