"""Checks that a model fits the run's task, and tells the user what loading it has left out, or why it failed."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection
from typing import Any

from torch import nn

from zoray.errors import ConfigError, ModelError, shorten
from zoray.model.weights.diagnosis import advice_for_missing, cause_in_model
from zoray.model.weights.masked import bidirectional_error, is_masked
from zoray.model.weights.seq2seq import check_seq2seq, is_seq2seq
from zoray.schema.replica_keys import ModelKeys

_MAX_LISTED_MODULES = 12


def require_kind(config: ModelKeys, settings: Any, auto: Any) -> None:
    """Raise ModelError if a model has no class for the task, or sees the tokens that it is to predict.

    Args:
        settings: The model's `PreTrainedConfig`, which is known before any weights are read.
        auto: The `AutoModelFor...` class that would load it.
    """
    from transformers import AutoModelForMaskedLM

    if is_masked(config):
        return
    kind = {"causal": "causal language model", "classifier": "sequence classifier"}[config.task.architecture]
    if is_seq2seq(config):
        check_seq2seq(config)
        kind = "text-to-text model"
    remote_classes = getattr(settings, "auto_map", None) or {}
    if type(settings) not in auto._model_mapping and auto.__name__ not in remote_classes:
        what = f"{config.model} is of type {settings.model_type}, which cannot be loaded as a {kind}."
        advice = "Choose another model, or another task.kind."
        if config.task.architecture == "classifier":
            advice = (
                f"A language model classifies without a head if you give task.prompt and task.label_words. {advice}"
            )
        raise ModelError(what, where="model and task.kind", advice=advice)
    bidirectional = type(settings) in AutoModelForMaskedLM._model_mapping and not settings.is_encoder_decoder
    if config.task.architecture == "causal" and bidirectional and getattr(settings, "is_decoder", None) is False:
        raise bidirectional_error(config, settings.model_type)


def require_weights(config: ModelKeys, model: Any, missing: list[str], unexpected: Collection[str] = ()) -> None:
    """Refuse a checkpoint with missing weights. A classifier may lack its head and its pooler."""
    backbone = f"{model.base_model_prefix}."
    if config.task.architecture == "classifier":
        missing = [name for name in missing if name.startswith(backbone) and ".pooler." not in name]
    if missing and is_masked(config) and not any(name.startswith(backbone) for name in missing):
        what = f"The checkpoint {config.model} has no head that fills in a mask: it lacks {shorten(missing)}."
        advice = "Choose a pretrained masked language model, or leave out task.prompt and task.label_words."
        raise ModelError(what, where="model", advice=advice)
    if missing:
        what = f"The checkpoint {config.model} has no weights for {shorten(missing)}."
        raise ModelError(what, where="model", advice=advice_for_missing(missing, unexpected))


def check_lengths(config: ModelKeys, model: nn.Module) -> None:
    """Raise ConfigError if `task.max_length` is more than the model has positions for."""
    limit = max_positions(model)
    if limit is not None and config.task.max_length > limit:
        what = f"task.max_length is {config.task.max_length}, but {config.model} takes at most {limit} tokens."
        advice = f"Set task.max_length to {limit} or less."
        raise ConfigError(what, where="task.max_length", advice=advice)


def max_positions(model: nn.Module) -> int | None:
    """Return the longest sequence the model takes, in tokens, or None if its configuration sets no limit."""
    config: Any = model.config
    declared = getattr(config.get_text_config(), "max_position_embeddings", None)
    only_relative_positions = not getattr(config, "position_biased_input", True)  # DeBERTa
    if not isinstance(declared, int) or declared <= 0 or only_relative_positions:
        return None
    # In RoBERTa's family, position ids start at padding_idx + 1, so the first embeddings are never used.
    for name, module in model.named_modules():
        if name.endswith("position_embeddings") and isinstance(module, nn.Embedding) and module.padding_idx is not None:
            declared = min(declared, module.num_embeddings - module.padding_idx - 1)
    return declared


def describe_loading(new: Collection[str], left_out: Collection[str]) -> list[str]:
    """Return notes on newly initialized parameters, and on those of the checkpoint that the model lacks."""
    notes = []
    if new:
        notes.append(f"weights newly initialized from the seed: {_list_modules(new)}")
    if left_out:
        notes.append(f"weights of the checkpoint that are left out: {_list_modules(left_out)}")
    return notes


def _list_modules(parameter_names: Collection[str]) -> str:
    """Return the modules that own the parameters. More than two of a numbered block are shown as `layer.3.*`."""
    modules_by_block: dict[str, set[str]] = defaultdict(set)
    for name in parameter_names:
        module = re.sub(r"\.(weight|bias)$", "", name)
        block = re.match(r".*?\.\d+(?=\.)", module)
        modules_by_block[block[0] if block else module].add(module)
    listed: list[str] = []
    for block_name, modules in modules_by_block.items():
        listed += [f"{block_name}.*"] if len(modules) > 2 else modules
    listed.sort()
    if len(listed) > _MAX_LISTED_MODULES:
        return f"{shorten(listed)} ({len(parameter_names)} tensors)"
    return ", ".join(listed)


def loading_error(config: ModelKeys, error: Exception) -> ModelError:
    """Return the error for the user when `transformers` cannot load a model."""
    what, advice = cause_in_model(config.model, error)
    return ModelError(f"The model {config.model} cannot be loaded. {what}.", where="model", advice=advice)
