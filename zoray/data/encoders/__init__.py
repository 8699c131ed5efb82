"""How each kind of task turns rows into examples. No module here imports torch, so `zoray preview` starts quickly.

Read `base` first. This folder may import what `zoray.data` may, and all its neighbors but `load`, `tasks`, `base`,
`private_rows` and `split`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from zoray.data import DataConfig
from zoray.data.encoders.base import Encoder
from zoray.data.encoders.choices import ChoicesEncoder
from zoray.data.encoders.masked import MaskedEncoder
from zoray.data.encoders.reward import RewardEncoder
from zoray.data.encoders.supervised import CausalEncoder, GenerationEncoder
from zoray.model.weights.masked import check_mask, is_masked
from zoray.model.weights.source import require_vocabulary
from zoray.schema import RunConfig
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import CausalLMTask, GenerationTask, LabelWordsTask, MultipleChoiceTask

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_ENCODERS: dict[type, type] = {
    TaskSection: Encoder,
    CausalLMTask: CausalEncoder,
    LabelWordsTask: ChoicesEncoder,
    MultipleChoiceTask: ChoicesEncoder,
    GenerationTask: GenerationEncoder,
    RewardTask: RewardEncoder,
}
"""The encoder of each section that names no `encoder`."""


def make_encoder(config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> Encoder[Any]:
    """Return the encoder of a run's task. That of a classification with a head only reads rows."""
    if is_built_in(config.task):  # a user's task may make its tokens without the tokenizer
        require_vocabulary(config.model_keys.model, tokenizer)
    check_mask(config.model_keys)
    if is_masked(config.model_keys):
        return MaskedEncoder(config, tokenizer)
    encoder: Encoder[Any] = class_of(config.task, config.task.encoder, _ENCODERS)(config, tokenizer)
    return encoder


def class_of(section: TaskSection, named: str | type | None, built_in: Mapping[type, type]) -> Any:
    """Return the class that a section holds or names as `package.module:Class`, or else Zoray's own for its kind."""
    if named is None:
        return next(built_in[base] for base in type(section).__mro__ if base in built_in)
    return resolve_name(named) if isinstance(named, str) else named


def is_built_in(section: TaskSection) -> bool:
    """Return whether a task and its encoder are Zoray's own."""
    return section.implementation is None and section.encoder is None


def encoder_of_form(config: DataConfig, form: TaskSection, tokenizer: PreTrainedTokenizerBase) -> Encoder[Any]:
    """Return the encoder of one of `task.forms`."""
    changed = config.model_copy(update={"task": form}) if isinstance(config, RunConfig) else replace(config, task=form)
    return make_encoder(changed, tokenizer)
