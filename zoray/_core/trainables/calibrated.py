"""`trainable: calibrated`: LoRA whose factor A comes from the layers' inputs. `calibration` finds it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray._core.schema.defaults import noise_factor, rules_for
from zoray._core.schema.tasks import section_of
from zoray._core.schema.trainables import CalibratedConfig, LoraConfig, TrainableCalibrated
from zoray._core.trainables.base import Trainable
from zoray._core.trainables.lora import add_adapters
from zoray.errors import RunError, reason

if TYPE_CHECKING:
    import torch
    from torch import nn

    from zoray._core.data.base import Task

_LORA_ALPHA = 16
"""As in AdamW's default LoRA, whose learning rate then suits. For SPSA, the whole scale is in A."""

_FLOAT16_SCALING = 64
"""Part of that scale which is in `lora_alpha` with float16. A x is some hundred times a hidden state, and overflows."""

_DEFAULTS: dict[str, Any] = {
    "method": "grouped",
    "directions": 32,
    "directions_per_pass": 8,
    "per_direction_batch_size": 2,
}
"""SPSA's defaults. Those of a task win over them."""

_RATE = 1.4e-2
"""The rate for any model, in a run with no more steps than a step has directions. The noise of more steps adds up."""

_RATE_WITH_REWARDS = 2e-2

_EXAMPLES = 128
_COMPLETIONS = 32
"""Defaults of `examples`, with labels and with rewards."""


class Calibrated(Trainable):
    """LoRA on the output projections of the upper blocks. SPSA trains B alone, and a backward pass both factors."""

    section = TrainableCalibrated
    is_adapter = True
    has_file = True
    needs_store = True

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return SPSA's defaults: steps of a fixed length, with the learning rate rounded to two digits."""
        if rules_for(given).backpropagates:
            return {}
        task = section_of(given.get("task"))
        directions = given.get("directions")
        if type(directions) is not int or directions < 1:  # the key's own check reports it
            directions = (_DEFAULTS | task.defaults("calibrated"))["directions"]
        rate = (_RATE if task.has_targets else _RATE_WITH_REWARDS) * noise_factor(given.get("max_steps"), directions)
        return {**_DEFAULTS, "learning_rate": float(f"{rate:.2g}")}

    @property
    def settings(self) -> CalibratedConfig:
        assert isinstance(self.config.trainable, TrainableCalibrated)
        return self.config.trainable.calibrated

    @property
    def lora_rank(self) -> int:
        return self.settings.r

    @property
    def starts_from_seed(self) -> bool:
        """Return True, because A is in the run's file; except for a subclass, and for SPSA on a classifier.

        There the head and any new pooler are frozen, so no digest would tell that a replay has missed one.
        """
        has_frozen_head = self._is_for_spsa and self._keys.task.architecture == "classifier"
        return type(self) is Calibrated and not has_frozen_head

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Return the model wrapped by `peft`. The values of A come with `attach`, when there are data."""
        from zoray._core.models.checkpoint import model_kind
        from zoray._core.trainables.calibrated_layers import add_head_adapter, output_projections

        keys = self._keys
        rank = self.settings.r
        alpha = rank * self._scaling if self._is_for_spsa else _LORA_ALPHA
        lora = LoraConfig(r=rank, lora_alpha=alpha, target_modules=list(output_projections(model)))
        model = add_adapters(model, lora, model_kind(keys), new, keys.model_rules)
        if self._is_for_spsa:
            for name, parameter in model.named_parameters():
                parameter.requires_grad_(".lora_B." in name)
            if keys.task.architecture == "classifier":
                add_head_adapter(model, rank)
        return model

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task) -> bytes:
        """Return the factors A.

        Raises:
            ZorayError: The model or the data give none.
        """
        from safetensors.torch import save

        from zoray._core.trainables.calibrated_layers import calibration_targets
        from zoray._core.trainables.calibration import find_factors
        from zoray._core.trainables.new_tokens import warn_of_untrained

        model = runnable_model()
        warn_of_untrained(self._keys, model, task, "Use trainable: lora")
        targets = calibration_targets(model)
        factors = find_factors(
            model,
            targets,
            task,
            rank=self.settings.r,
            examples=self.settings.examples or (_EXAMPLES if task.settings.has_targets else _COMPLETIONS),
            seed=self._keys.seed,
            for_spsa=self._is_for_spsa,
            memory=self.store,
        )
        factors |= {name: factors[name] / self._scaling for name, (_, block) in targets.items() if block is not None}
        return save({name: factor.bfloat16() for name, factor in factors.items()})

    def attach(self, model: nn.Module, file: bytes) -> nn.Module:
        """Return the model, with the file's factors in its adapters."""
        from safetensors import SafetensorError
        from safetensors.torch import load

        from zoray._core.trainables.calibrated_layers import write_factors

        try:
            factors = load(file)
        except SafetensorError as error:
            what = f"The run's calibration cannot be read: {reason(error)}."
            raise RunError(what, where="core.safetensors", advice="restore the file, or start a new run") from error
        write_factors(model, factors)
        return model

    def merged(self, model: Any) -> Any:
        """Return the base model, with the adapters added to its weights."""
        from zoray._core.models.peft import merge_lora
        from zoray._core.trainables.calibrated_layers import merge_head_adapter

        merge_head_adapter(model)
        return merge_lora(model)

    def save_adapter(self, model: Any, folder: Path, revision: str | None) -> Mapping[str, torch.Tensor]:
        """Write an ordinary LoRA adapter, with a classifier's head."""
        from zoray._core.trainables.adapter_files import save_peft_model
        from zoray._core.trainables.calibrated_layers import merge_head_adapter

        merge_head_adapter(model)
        return save_peft_model(model, folder, revision, self._keys.task.architecture == "classifier")

    @property
    def _scaling(self) -> int:
        """Return the part of A's scale that LoRA's scaling takes over."""
        return _FLOAT16_SCALING if self._is_for_spsa and self._keys.dtype == "float16" else 1

    @property
    def _is_for_spsa(self) -> bool:
        return not self.config.recipe_rules.backpropagates
