"""`trainable: {lora: {...}}`: low-rank adapters (Hu et al. 2021), made by `peft`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from zoray.errors import ConfigError, reason, shorten
from zoray.schema.trainables import LoraConfig, TrainableLora
from zoray.schema.traits import Trait
from zoray.step.trainables.base import Trainable, WithTokenRows

if TYPE_CHECKING:
    import torch
    from torch import nn

    from zoray.schema import RunConfig
    from zoray.step.trainables.saved_adapter import SavedAdapter

_PEFT_TASKS = {"causal": "CAUSAL_LM", "seq2seq": "SEQ_2_SEQ_LM", "classifier": "SEQ_CLS"}


class Lora(WithTokenRows):
    """LoRA adapters, and a new classification head."""

    @classmethod
    def for_run(cls, config: RunConfig) -> Lora:
        return _ContinuedLora(config) if config.from_adapter else cls(config)

    @property
    def settings(self) -> LoraConfig:
        assert isinstance(self.config.trainable, TrainableLora)
        return self.config.trainable.lora

    @property
    def starts_from_seed(self) -> bool:
        """Return True, except for a subclass: it may initialize from the base weights, as PiSSA does."""
        return type(self) is Lora

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Return the model wrapped by `peft`."""
        from zoray.model.weights.checkpoint import model_kind
        from zoray.model.weights.initial import initialize_adapters
        from zoray.step.trainables.private_probe import limiting_head

        keys = self._keys
        with limiting_head(model, keys, self._is_probed(model)):
            model = add_adapters(model, self.settings, model_kind(keys), new, keys.traits)
        if Trait.LIBRARY_INITIALIZATION not in keys.traits:
            initialize_adapters(model, keys.seed)
        if self.settings.freeze_a:
            _freeze_random_factors(model)
        return model

    def _is_probed(self, model: nn.Module) -> bool:
        from zoray.step.trainables.head_start import needs_probe

        return needs_probe(self.config, model)

    def _merged_layers(self, model: Any) -> Any:
        """Return the base model, with the adapters added to its weights."""
        from zoray.model.weights.peft import merge_lora

        return merge_lora(model)

    def save_adapter(self, model: Any, folder: Path, revision: str | None) -> Mapping[str, torch.Tensor]:
        from zoray.step.trainables.adapter_files import save_peft_model

        return save_peft_model(model, folder, revision, self._keys.task.architecture == "classifier")


class Continuing(Trainable):
    """A trainable whose run begins from the adapter of `from_adapter`."""

    @cached_property
    def _saved(self) -> SavedAdapter:
        from zoray.step.trainables.saved_adapter import SavedAdapter

        assert self._keys.adapter_keys is not None
        return SavedAdapter(self._keys.adapter_keys)

    @property
    def starts_from_seed(self) -> bool:
        return not (self._saved.whole_weights or self._added_tokens)

    @property
    def _added_tokens(self) -> list[str]:
        """Describe the tokens of the adapter's tokenizer that need resized embeddings, if there are any."""
        from zoray.model.weights.adapter_embeddings import size_with_added_tokens

        size = size_with_added_tokens(self._keys)
        return [f"added tokens up to the id {size - 1}"] if size else []

    def _with_saved(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Return a `PeftModel` with that adapter, but without the rows of its tokens."""
        from zoray.model.weights.checkpoint import model_kind

        return self._saved.wrap(model, _PEFT_TASKS.get(model_kind(self._keys)), _heads(new))


class _ContinuedLora(Continuing, Lora):
    """The adapter of `from_adapter`, with its own layers, ranks and scales."""

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        from zoray.step.trainables.private_probe import limiting_head

        keys = self._keys
        if keys.engine_rule.has_server:
            self._require_only_factors(self._saved.beyond_factors or self._added_tokens)
        with limiting_head(model, keys, self._is_probed(model) and not self._saved.whole_weights):
            model = self._with_saved(model, new)
        if keys.engine_rule.has_server:  # stacking the factors of single experts doubles a rank
            self._require_only_factors(list(cast(Any, model).peft_config["default"].rank_pattern))
        if self.settings.freeze_a:
            _freeze_random_factors(model)
        return model

    def _require_only_factors(self, others: list[str]) -> None:
        if others:
            engine = self._keys.engine_rule.title
            what = f"{engine} runs only factors of one scale, and the adapter has {shorten(others)}."
            raise ConfigError(what, where="task.engine", advice="Set it to transformers.")

    def attach(self, model: nn.Module, file: bytes) -> nn.Module:
        from zoray.step.trainables.new_tokens import tokens_in

        self._saved.add_tokens(model, tokens_in(file))
        return model


def _heads(new: Sequence[str]) -> set[str]:
    """Return the outermost modules of new parameters: `classifier` for a head, the whole path of a pooler."""
    return {name.rpartition(".")[0] if ".pooler." in name else name.partition(".")[0] for name in new}


def _freeze_random_factors(model: nn.Module) -> None:
    """Freeze the factor of each adapter that does not start as zero. For an embedding, `peft` calls that one B."""
    for name, parameter in model.named_parameters():
        if ".lora_A." in name or ".lora_embedding_B." in name:
            parameter.requires_grad_(False)


def add_adapters(
    model: Any, lora: LoraConfig, architecture: str, new: Sequence[str], traits: Set[Trait] = frozenset()
) -> nn.Module:
    """Return the model with LoRA adapters in its own dtype. The modules of `new` parameters are trained with them.

    Args:
        architecture: `causal`, `seq2seq`, `masked` or `classifier`.

    Raises:
        ConfigError: `target_modules` matches nothing.
    """
    import peft

    from zoray.model.weights.peft import keep_misreading, literal_names
    from zoray.step.trainables.targets import resolve_targets

    adapters = peft.LoraConfig(
        r=lora.r,
        lora_alpha=lora.lora_alpha,
        target_modules=lora.target_modules,
        task_type=_PEFT_TASKS.get(architecture),
        modules_to_save=sorted(_heads(new)) or None,
    )
    try:
        if Trait.PEFT_TARGETS in traits:
            keep_misreading(model, adapters)
        else:
            resolve_targets(model, adapters)
        with literal_names(model):
            adapted: nn.Module = peft.get_peft_model(model, adapters, autocast_adapter_dtype=False)
        return adapted
    except ValueError as error:
        matrices = [name.rpartition(".")[0] for name, parameter in model.named_parameters() if parameter.dim() == 2]
        what = f"LoRA adapters cannot be added: {reason(error)}."
        advice = f"Name endings of modules such as {shorten(matrices)}"
        advice += "." if lora.target_modules == "all-linear" else "; or use all-linear."
        raise ConfigError(what, where="trainable.lora.target_modules", advice=advice) from error
