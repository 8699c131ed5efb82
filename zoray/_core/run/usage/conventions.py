"""What a run has added around its rows. A model card and `zoray serve` both follow it, without the training data."""

from __future__ import annotations

import json
from typing import Any

from zoray._core.data.tokens import token_ids
from zoray._core.ledger.header import Header, Prompting
from zoray._core.models.masked import is_masked
from zoray._core.models.seq2seq import is_seq2seq
from zoray._core.schema import RunConfig
from zoray._core.schema.tasks.reward import RewardTask
from zoray._core.schema.tasks.supervised import (
    CausalLMTask,
    ClassificationTask,
    GenerationTask,
    LabelWordsTask,
    MultipleChoiceTask,
)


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
