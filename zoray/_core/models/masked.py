"""Masked language models (BERT, RoBERTa), which predict a label word at the mask in a prompt.

Importing this module needs no torch.
"""

from __future__ import annotations

from typing import Any

from zoray._core.models.source import read_config
from zoray._core.schema.prompt import MASK, syntax_error
from zoray._core.schema.replica_keys import ModelKeys
from zoray._core.schema.tasks.supervised import LabelWordsTask
from zoray.errors import ConfigError, ModelError

_CLASS = "ForMaskedLM"


def is_masked(config: ModelKeys) -> bool:
    """Return whether the run fills in a mask: its prompt for label words has one, and its model is an encoder."""
    task = config.task
    # A subclass may have an encoder of its own, whose labels the model would see.
    if type(task) is not LabelWordsTask or not MASK.search(task.prompt):
        return False
    settings = _settings(config)
    return _is_saved_as_masked(settings) or _has_masked_class(settings)


def check_mask(config: ModelKeys) -> None:
    """Raise ConfigError unless a masked language model's prompt for label words has exactly one mask."""
    task = config.task
    if type(task) is not LabelWordsTask or not (is_masked(config) or _is_saved_as_masked(_settings(config))):
        return
    parts = MASK.split(task.prompt)
    if len(parts) != 2:
        what = f"{config.model} is a masked language model, and {task.prompt!r} has {len(parts) - 1 or 'no'} masks."
        advice = "Write <mask> once, where the label word belongs: '{text} It was <mask>.'"
        raise ConfigError(what, where="task.prompt", advice=advice)
    if any(map(syntax_error, parts)):
        what = f"The mask of {task.prompt!r} is inside of braces or of a condition."
        raise ConfigError(what, where="task.prompt", advice="Move it into the fixed text: every row needs it.")


def peft_task(model: Any) -> str | None:
    """Return the `task_type` of a language model's adapter. `peft` has none for masked models."""
    return None if type(model).__name__.endswith(_CLASS) else "CAUSAL_LM"


def _settings(config: ModelKeys) -> dict[str, Any]:
    """Return the model's config.json, or nothing if it may be a decoder. Loading a model says why it is unreadable."""
    try:
        settings = read_config(config)
    except ModelError:
        return {}
    is_decoder = settings.get("is_decoder") or "AutoModelForCausalLM" in (settings.get("auto_map") or {})
    return {} if is_decoder else settings


def _is_saved_as_masked(settings: dict[str, Any]) -> bool:
    return any(name.endswith(_CLASS) for name in settings.get("architectures") or ())


def _has_masked_class(settings: dict[str, Any]) -> bool:
    """Return whether a checkpoint of another class, such as `BertForPreTraining`, can be loaded as a masked model."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_MASKED_LM_MAPPING_NAMES

    return str(MODEL_FOR_MASKED_LM_MAPPING_NAMES.get(settings.get("model_type", ""))).endswith(_CLASS)
