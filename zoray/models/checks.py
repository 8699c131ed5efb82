"""Whether a model can do a task, and what to tell the user if it cannot."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from torch import nn

from zoray.errors import ConfigError, ModelError, reason, shorten
from zoray.models.seq2seq import check_seq2seq, is_seq2seq
from zoray.schema import RunConfig


def require_kind(config: RunConfig, settings: Any, auto: Any) -> None:
    """Refuse a model whose architecture cannot do the task, before its weights are read.

    Args:
        settings: the model's own configuration.
        auto: the class of `transformers` that would load it.

    Raises:
        ModelError: it has no class for the task, or sees the tokens that it is to predict.
    """
    from transformers import AutoModelForMaskedLM

    kind = {"causal": "causal language model", "classifier": "sequence classifier"}[config.task.architecture]
    if is_seq2seq(config):
        check_seq2seq(config)
        kind = "text-to-text model"
    remote = getattr(settings, "auto_map", None) or {}
    if type(settings) not in auto._model_mapping and auto.__name__ not in remote:
        what = f"{config.model} is of type {settings.model_type}, which cannot be loaded as a {kind}."
        raise ModelError(what, where="model and task.kind", advice="Choose another model, or another task.kind.")
    bidirectional = type(settings) in AutoModelForMaskedLM._model_mapping and not settings.is_encoder_decoder
    if config.task.architecture == "causal" and bidirectional and getattr(settings, "is_decoder", None) is False:
        raise ModelError(
            f"{config.model} ({settings.model_type}) is bidirectional: each token would see the one it is to predict.",
            where="model and task.kind",
            advice="Use task.kind classification, without a prompt, or a decoder such as GPT-2.",
        )


def require_weights(config: RunConfig, model: Any, missing: list[str]) -> None:
    """Refuse a checkpoint that lacks weights other than a classification head's, or the pooler's before it."""
    body = f"{model.base_model_prefix}."
    classifies = config.task.architecture == "classifier"
    lost = [name for name in missing if not classifies or (name.startswith(body) and ".pooler." not in name)]
    if lost:
        raise ModelError(
            f"The checkpoint {config.model} has no weights for {shorten(lost)}.",
            where="model",
            advice="It is damaged, or of another architecture than its config.json says.",
        )


def describe_loading(new: Collection[str], left_out: Collection[str]) -> list[str]:
    """Notes on the weights that are newly made, and on those of the checkpoint that the model does not use."""
    kinds = {"newly made, from the seed": new, "left out of the checkpoint": left_out}
    return [f"weights {kind}: {_modules(names)}" for kind, names in kinds.items() if names]


def _modules(names: Collection[str]) -> str:
    """The modules of parameters. Of a numbered block with many of them, only the block."""
    blocks: dict[str, set[str]] = {}
    for name in sorted(names):
        module = re.sub(r"\.(weight|bias)$", "", name)
        block = re.match(r".*?\.\d+(?=\.)", module)
        blocks.setdefault(block[0] if block else module, set()).add(module)
    shown = [name for block, modules in blocks.items() for name in ([f"{block}.*"] if len(modules) > 2 else modules)]
    return ", ".join(sorted(shown)) if len(shown) <= 12 else f"{shorten(sorted(shown))} ({len(names)} tensors)"


def explain(config: RunConfig, error: Exception) -> ModelError:
    """The error for the user when `transformers` cannot load a model."""
    what, advice = reason(error), "Check that `transformers` can load this model."
    if "SafetensorError" in type(error).__name__:
        what, advice = f"A weight file is damaged: {what}", "Copy or download the model again."
    elif "trust_remote_code" in str(error):
        what = "The model comes with its own Python code"
        advice = "Read that code, and set trust_remote_code: true if you trust it."
    elif "ignore_mismatched_sizes" in str(error):
        what = "The checkpoint's weights have other shapes than the task needs"
        advice = "Use a checkpoint without a head, or one for as many classes as the data have."
    return ModelError(f"The model {config.model} cannot be loaded. {what}.", where="model", advice=advice)


def check_lengths(config: RunConfig, model: nn.Module) -> None:
    """Raise ConfigError if `task.max_length` is more than the model has positions for."""
    limit = max_positions(model)
    if limit is not None and config.task.max_length > limit:
        raise ConfigError(
            f"task.max_length is {config.task.max_length}, but {config.model} takes at most {limit} tokens.",
            where="task.max_length",
            advice=f"Set task.max_length to {limit} or less.",
        )


def max_positions(model: nn.Module) -> int | None:
    """The longest sequence the model takes, in tokens; None if its configuration sets no limit."""
    config: Any = model.config
    declared = getattr(config.get_text_config(), "max_position_embeddings", None)
    relative = not getattr(config, "position_biased_input", True)  # DeBERTa without a table of positions
    if not isinstance(declared, int) or declared <= 0 or relative:
        return None
    # RoBERTa's family counts positions from behind the padding token's, so some rows of the table are never used.
    for name, module in model.named_modules():
        if name.endswith("position_embeddings") and isinstance(module, nn.Embedding) and module.padding_idx is not None:
            declared = min(declared, module.num_embeddings - module.padding_idx - 1)
    return declared
