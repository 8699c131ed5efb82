"""`zoray answers` for a run that has learned to write: completions by the code of its model card."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from copy import deepcopy
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch

from launch._internal.results.card import completed_header
from launch._internal.results.stored import base_replica
from launch._internal.terminal.console import plain_console
from launch._internal.terminal.outcome import step_to_load
from zoray._core.config.file_forms import with_held_out_forms
from zoray._core.data.chat.turns import TAGS
from zoray._core.data.encoders import make_encoder
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.forms import files_by_form
from zoray._core.data.private_rows import make_split
from zoray._core.data.prompting import save_prompting
from zoray._core.data.source import Row
from zoray._core.ledger.log import Ledger
from zoray._core.models.quiet import quiet
from zoray._core.models.source import load_tokenizer
from zoray._core.run.folder import RunFolder
from zoray._core.run.snapshot import replay
from zoray._core.run.usage.code import code_of
from zoray._core.schema import RunConfig

_OF_DOCUMENT = 32
"""Tokens of a plain document that are the prompt, at most. As many more are the reference, and the completion."""

_UNCUT = 1 << 20
"""A `max_length` that cuts no row. The card's code reads a whole prompt, so its answer may lie beyond the run's."""

_NOT_COMPARED = re.compile("|".join([r"\s", *map(re.escape, (*TAGS, *TAGS.values()))]))
"""What a prompt may differ in from the text before its answer: white space, and an opened or empty thought."""


class _Question(NamedTuple):
    """A row's prompt and reference, and the card's function that completes prompts."""

    prompt: list[int]
    reference: list[int]
    complete: Callable[[], str]


def writes_text(folder: RunFolder, config: RunConfig, ledger: Ledger) -> bool:
    """Return whether the card of a run with a built-in task has code that generates."""
    tokenizer = load_tokenizer(config.model_keys)
    with quiet():
        return code_of(config, tokenizer, completed_header(folder, config, ledger, tokenizer, trust=False)).generates


def show_completions(folder: RunFolder, config: RunConfig, ledger: Ledger, count: int) -> None:
    """Print the prompt, the reference, and the completions before and after training, of the first held-out rows.

    A run without held-out data shows training rows.
    """
    config = with_held_out_forms(config)
    replica = base_replica(folder, config, ledger)
    tokenizer = load_tokenizer(config.model_keys)
    with quiet():
        questions = list(islice(_questions(config, ledger, tokenizer, replica.model), max(0, count)))
        before = [question.complete() for question in questions]
    step = step_to_load(folder, config, ledger.next_step, None, ledger.floor)
    replay(replica, ledger, folder.snapshots_of(config), folder.agreed_digests(ledger), step)
    with quiet():
        after = [question.complete() for question in questions]
    console = plain_console()
    rows = "held-out rows" if config.task.held_out else "training rows, because the run has no held-out data"
    console.print(f"Greedy completions before training and after step {replica.step}, of the first {rows}:")
    prompts = [_text(tokenizer, question.prompt) for question in questions]
    shared = os.path.commonprefix(prompts).rfind("\n") + 1 if len(set(prompts)) > 1 else 0  # noqa: RUF071 (no paths)
    if shared:
        console.print(f"all prompts begin with {prompts[0][:shared]!r}", emoji=False)
    for question, prompt, old, new in zip(questions, prompts, before, after, strict=True):
        reference = _text(tokenizer, question.reference)
        texts = {"reference": reference} if reference else {}
        console.print(f"prompt: {prompt[shared:]!r}", emoji=False)
        for label, text in (texts | {"before": old, "after": new}).items():
            console.print(f"    {label + ':':10} {text!r}", emoji=False)


def _text(tokenizer: Any, tokens: list[int]) -> str:
    return str(tokenizer.decode(tokens, skip_special_tokens=True)).strip()


def _questions(config: RunConfig, ledger: Ledger, tokenizer: Any, model: Any) -> Iterator[_Question]:
    exported = deepcopy(tokenizer)
    with TemporaryDirectory() as folder:
        save_prompting(config, ledger.header.get("prompting"), exported, Path(folder))
    task = config.task
    split = make_split(config, _ignore, held_out=task.held_out is not None)
    for form, files in files_by_form(task, split.files(task.held_out or task.train), config.data_rules):
        keys = config.model_copy(update={"task": form})
        encoder = make_encoder(keys, tokenizer)
        uncut = make_encoder(
            keys.model_copy(update={"task": form.model_copy(update={"max_length": _UNCUT})}), tokenizer
        )
        names = code_of(keys, tokenizer, ledger.header).definitions_with(model, exported)
        for row in split.rows(encoder, files, _ignore):
            yield from _question(row, encoder, uncut, names)


def _question(row: Row, encoder: Encoder, uncut: Encoder, names: dict[str, Any]) -> Iterator[_Question]:
    """Yield the question of a row, unless training leaves the row out."""
    for example in list(encoder.encode(iter([deepcopy(row)])))[-1:]:  # a chat may have several
        tokens = list(example["tokens"])
        options = {}
        if "start" in example or encoder.task.generates:
            prompt = names["prompt_tokens"](row[0])
            is_chat = isinstance(names["prompt_of"](row[0]), list) and not encoder.seq2seq
            reference = _reference(row, prompt if is_chat else None, uncut) if encoder.task.has_targets else []
        else:
            length = max(1, min(_OF_DOCUMENT, len(tokens) // 2))
            prompt = tokens[:length]
            reference = tokens[length : length + _OF_DOCUMENT]
            options = {"max_new_tokens": _OF_DOCUMENT}
        yield _Question(prompt, reference, partial(_complete, names, prompt, options))


@torch.no_grad()
def _complete(names: dict[str, Any], prompt: list[int], options: dict[str, int]) -> str:
    names["model"].generation_config.eos_token_id = names["STOP_TOKENS"] or None
    return str(names["generate"]([prompt], **options)[0])


def _reference(row: Row, prompt: list[int] | None, encoder: Encoder) -> list[int]:
    """Return the tokens of the trained text that follows a row's prompt, or of the right choice; or none.

    Args:
        prompt: Tokens of a chat's prompt, which tell the turn. None if the row has only one.
    """

    def text(tokens: list[int]) -> str:
        return _NOT_COMPARED.sub("", str(encoder.tokenizer.decode(tokens)))

    for example in encoder.encode(iter([deepcopy(row)])):
        tokens = list(example["tokens"])
        if "correct" in example:
            right = list(example["correct"]).index(1)
            offset = sum(example["length"][:right])
            return tokens[offset + example["start"][right] : offset + example["length"][right]]
        boundaries = [*example["start"], len(tokens)]
        for start, end in zip(boundaries[::2], boundaries[1::2], strict=False):
            if prompt is None or text(tokens[:start]) == text(prompt):
                return tokens[start:end]
    return []


def _ignore(warning: str) -> None:
    """Drop a warning about the data, which the run has given already."""
