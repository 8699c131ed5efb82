"""What a run has added around its rows. A model card and the engine both follow it, without the training data."""

from __future__ import annotations

import json
import math
from typing import Any

from zoray.data.chat.parser import ALL_SPACE, JOINING_SPACE
from zoray.data.chat.turns import TAGS
from zoray.data.encoders.base import Encoder
from zoray.data.prompting import template_text
from zoray.data.tokens import token_ids
from zoray.ledger.header import Header, Prompting
from zoray.model.weights.masked import is_masked
from zoray.model.weights.seq2seq import is_seq2seq
from zoray.run_file.row_length import context_of
from zoray.schema import RunConfig
from zoray.schema.prompt import sole_expression
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import (
    CausalLMTask,
    ClassificationTask,
    GenerationTask,
    LabelWordsTask,
    MultipleChoiceTask,
)
from zoray.schema.traits import Trait

DEFAULT_CONTEXT = 8192
"""The context length of a model that states none, such as T5."""

_FINAL_CHANNEL = "<|channel|>final<|message|>"
"""What comes before the answer in harmony, the format of gpt-oss."""


def context_length(config: RunConfig) -> int:
    """Return the most tokens that a run's model is given."""
    context = context_of(config)
    return int(context) if context < math.inf else max(DEFAULT_CONTEXT, config.task.max_length)


def input_length(task: TaskSection, context: int) -> int:
    """Return the most tokens that a prediction reads of a row."""
    return context if task.predict_whole_rows else min(context, task.max_length)


def completion_length(task: TaskSection) -> int | None:
    """Return the `task.max_new_tokens` that a run has set. Its default limits only the run's own completions."""
    field = type(task).model_fields.get("max_new_tokens")
    limit: int | None = getattr(task, "max_new_tokens", None)
    return None if field is None or limit == field.default else limit


def class_names(config: RunConfig, header: Header) -> list[str]:
    """Return the labels of a classification as its training data spell them, or none for another task."""
    if isinstance(config.task, LabelWordsTask):
        return list(config.task.label_words)
    if not isinstance(config.task, ClassificationTask):
        return []
    labels = header["labels"]
    names = {int(number): name for number, name in (labels["id2label"] or {}).items()}
    return [names.get(number, str(number)) for number in range(labels["num_labels"] or 0)]


def reads_text_as_message(config: RunConfig, header: Header) -> bool:
    """Return whether a prompt that is a plain text is the user's message: with `task.chat`, or in a column of chats."""
    task: Any = config.task
    if not hasattr(task, "chat") or task.chat or "prompting" not in header:
        return bool(getattr(task, "chat", False))
    # The header does not say which of several forms has had the chats.
    has_one_form = not task.with_all_forms.other_forms
    if task.prompt is None:
        return has_one_form or getattr(task, "text_column", "") != "text"
    return has_one_form and sole_expression(task.prompt) is not None


def end_of_thought(config: RunConfig, tokenizer: Any) -> str:
    """Return the text after which a model that thinks gives its answer, or an empty text."""
    template = template_text(config, tokenizer)
    return next((tag for tag in (_FINAL_CHANNEL, *TAGS.values()) if tag in template), "")


def writes_turns(config: RunConfig, tokenizer: Any, header: Header) -> bool:
    """Return whether completions are turns of a chat. They keep special tokens, which mark calls and thoughts."""
    has_chats = "prompting" in header or Trait.UNRECORDED_CHATS in config.traits
    return has_chats and bool(template_text(config, tokenizer))


def framing_space(config: RunConfig, tokenizer: Any, header: Header) -> str:
    """Return the pattern of the white space that only frames an answer."""
    if is_seq2seq(config.model_keys) or isinstance(config.task, GenerationTask):
        return ALL_SPACE
    if Trait.STRIPPED_COMPLETIONS in config.traits:
        return ALL_SPACE
    return Encoder(config, tokenizer).turn_frame if writes_turns(config, tokenizer, header) else JOINING_SPACE


def surplus_space(config: RunConfig, tokenizer: Any, header: Header) -> str:
    """Return the pattern of what a prediction leaves out, or an empty text: a reward has had that space too."""
    is_verbatim = isinstance(config.task, RewardTask) and Trait.STRIPPED_COMPLETIONS not in config.traits
    return "" if is_verbatim else framing_space(config, tokenizer, header)


def prompting_of(header: Header) -> Prompting | None:
    """Return how a run's chats went through the template, with the tools of its episodes among the variables."""
    prompting = header.get("prompting")
    tools = json.loads(header.get("tools", "[]"))
    if prompting is None or not tools:
        return prompting
    return {**prompting, "chat_template_kwargs": prompting["chat_template_kwargs"] | {"tools": tools}}


def stop_texts(config: RunConfig) -> list[str]:
    """Return the texts at which a run's completions end."""
    task = config.task
    if isinstance(task, GenerationTask):
        return [] if task.stop == "\n" and is_seq2seq(config.model_keys) else [task.stop]
    return list(task.stop) if isinstance(task, RewardTask) else []


def merges_white_space(config: RunConfig) -> bool:
    """Return whether plain prompts were tokenized with their answers, whose first token may take a last space."""
    task = config.task
    has_answers = isinstance(task, CausalLMTask | GenerationTask | MultipleChoiceTask) and task.prompt is not None
    return has_answers and not is_seq2seq(config.model_keys)


def pair_separator(task: ClassificationTask, tokenizer: Any) -> str:
    """Return what `tokenize_texts` puts before the second text of a pair."""
    return "\n" if task.text_pair_column and not tokenizer.num_special_tokens_to_add(pair=True) else ""


def with_prompt(config: RunConfig, prompt: str) -> RunConfig:
    """Return the configuration of label words whose few-shot examples are in `prompt`. Its encoder reads no data."""
    return config.model_copy(update={"task": config.task.model_copy(update={"prompt": prompt, "examples": 0})})


def few_shot_length(config: RunConfig, tokenizer: Any, prompt: str) -> int:
    """Return the encoder's `prefix_length` for a prompt of label words with its few-shot examples."""
    assert isinstance(config.task, LabelWordsTask)
    prefix = prompt.removesuffix(config.task.prompt)
    if is_masked(config.model_keys):
        return len(token_ids(tokenizer, [prefix])[0])
    return max(0, len(token_ids(tokenizer, [prefix], special=True)[0]) - 1)
