"""Masked language models (BERT, RoBERTa), which predict a label word at the mask in a prompt.

Importing this module needs no torch.
"""

from __future__ import annotations

import json
from typing import Any

from zoray.errors import ConfigError, ModelError
from zoray.model.weights.source import read_config
from zoray.schema.prompt import MASK, syntax_error
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.tasks.supervised import LabelWordsTask
from zoray.schema.templates import TEMPLATES

_CLASS = "ForMaskedLM"


def is_masked(config: ModelKeys) -> bool:
    """Return whether the run fills in a mask: its prompt for label words has one, and its model is an encoder."""
    task = config.task
    # A subclass may have an encoder of its own, whose labels the model would see.
    return type(task) is LabelWordsTask and bool(MASK.search(task.prompt)) and _has_masked_class(config)


def refuse_encoder(config: ModelKeys) -> None:
    """Raise ModelError if an encoder is to predict next tokens. It needs no torch."""
    if config.task.architecture == "causal" and not is_masked(config) and _has_masked_class(config):
        raise bidirectional_error(config, read_config(config)["model_type"])


def bidirectional_error(config: ModelKeys, model_type: str) -> ModelError:
    """Return the error for an encoder in a task of a decoder."""
    return ModelError(
        f"{config.model} ({model_type}) is bidirectional: each token would see the one it is to predict.",
        where="model and task.kind",
        advice="Use task.kind classification, without a prompt or with a <mask> in it, or a decoder such as GPT-2.",
    )


def check_mask(config: ModelKeys) -> None:
    """Raise ConfigError unless a masked language model's prompt for label words has exactly one mask."""
    task = config.task
    if type(task) is not LabelWordsTask or not _has_masked_class(config):
        return
    parts = MASK.split(task.prompt)
    if len(parts) != 2:
        what = f"{config.model} is a masked language model, and {task.prompt!r} has {len(parts) - 1 or 'no'} masks."
        advice = "Write <mask> once, where the label word belongs: '{text} It was <mask>.'"
        if len(parts) == 1:
            advice = f"Mark the label word's place: `task.prompt: {json.dumps(task.prompt.rstrip() + ' <mask>.')}`."
        is_given = task.prompt != TEMPLATES.get(task.template or "", {}).get("prompt")
        raise ConfigError(what, where="task.prompt" if is_given else "task.template", advice=advice)
    if any(map(syntax_error, parts)):
        what = f"The mask of {task.prompt!r} is inside of braces or of a condition."
        raise ConfigError(what, where="task.prompt", advice="Move it into the fixed text: every row needs it.")


def peft_task(model: Any) -> str | None:
    """Return the `task_type` of a language model's adapter. `peft` has none for masked models."""
    return None if type(model).__name__.endswith(_CLASS) else "CAUSAL_LM"


def _has_masked_class(config: ModelKeys) -> bool:
    """Return whether the model is an encoder that can be loaded as a masked model. Its type decides, not its class.

    False if the model cannot be read: loading it says why.
    """
    try:
        settings = read_config(config)
    except ModelError:
        return False
    remote_classes = settings.get("auto_map") or {}
    is_causal = any(name.endswith(("ForCausalLM", "LMHeadModel")) for name in settings.get("architectures") or ())
    has_decoder = settings.get("is_decoder") or settings.get("is_encoder_decoder")
    if is_causal or has_decoder or "AutoModelForCausalLM" in remote_classes:
        return False
    from transformers.models.auto.modeling_auto import (  # slow
        MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
        MODEL_FOR_MASKED_LM_MAPPING_NAMES,
    )

    family = settings.get("model_type", "")
    if masked_class := MODEL_FOR_MASKED_LM_MAPPING_NAMES.get(family):
        return str(masked_class).endswith(_CLASS)
    return "AutoModelForMaskedLM" in remote_classes and family not in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
