"""How each kind of task turns rows into examples. No module here imports torch, so `zoray preview` starts quickly."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from zoray.data import DataConfig
from zoray.data.encoders.base import Encoder
from zoray.data.encoders.masked import MaskedEncoder
from zoray.model.weights.masked import check_mask, is_masked
from zoray.model.weights.source import require_vocabulary
from zoray.schema import RunConfig
from zoray.schema.tasks.base import TaskSection
from zoray.user_code.functions import class_of

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def make_encoder(config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> Encoder:
    """Return the encoder of a run's task. That of a classification with a head only reads rows."""
    if is_built_in(config.task):  # a user's task may make its tokens without the tokenizer
        require_vocabulary(config.model_keys.model, tokenizer)
    check_mask(config.model_keys)
    if is_masked(config.model_keys):
        return MaskedEncoder(config, tokenizer)
    encoder: Encoder = class_of(config.task.encoder)(config, tokenizer)
    return encoder


def is_built_in(section: TaskSection) -> bool:
    """Return whether a task and its encoder are Zoray's own."""
    return all(str(name).startswith("zoray.") for name in (section.implementation, section.encoder))


def encoder_of_form(config: DataConfig, form: TaskSection, tokenizer: PreTrainedTokenizerBase) -> Encoder:
    """Return the encoder of one of `task.forms`."""
    changed = config.model_copy(update={"task": form}) if isinstance(config, RunConfig) else replace(config, task=form)
    return make_encoder(changed, tokenizer)
