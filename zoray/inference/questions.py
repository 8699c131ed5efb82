"""Turns raw rows into what the model reads, with the encoders of training. The rows need no answer."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from zoray.data.cells import is_blank
from zoray.data.chat.messages import SYSTEM_COLUMNS, is_chat, parsed_chat, prompt_chat
from zoray.data.chat.turns import is_of_assistant
from zoray.data.encoders import make_encoder
from zoray.data.encoders.supervised import tokenize_texts
from zoray.data.readers.bad_rows import BadRow
from zoray.data.source import Cells, Row, checked_cell, find_column, keeps_empty_rows
from zoray.data.tokens import Example, clipped_prompt, require_unicode
from zoray.errors import DataError
from zoray.inference.forms import Form
from zoray.inference.prompts import Prompter
from zoray.ledger.header import Header
from zoray.run.usage.conventions import (
    few_shot_length,
    input_length,
    prompting_of,
    reads_text_as_message,
    with_prompt,
)
from zoray.schema import RunConfig
from zoray.schema.prompt import sole_expression
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import GenerationTask, LabelWordsTask

_LEAST_ROOM = 256
"""Tokens that a prompt leaves for its completion, if it is cut to the model's context."""


class Reading(NamedTuple):
    """Tokens that the model reads, and which of its outputs count.

    Attributes:
        positions, targets: Each target is scored by the logits at its position. A classifier's head has neither. An
            encoder-decoder's targets are its decoder's.
        types: The token types of a pair of texts.
    """

    tokens: tuple[int, ...]
    positions: Sequence[int] = ()
    targets: Sequence[int] = ()
    types: Sequence[int] = ()


class Question(NamedTuple):
    """A row as the model reads it.

    Attributes:
        readings: One for each choice, whose score is the mean of its targets. Or a single one: a prompt, a head's
            input, or a prompt with a target for each label word.
        is_cut: Whether the model does not read all of the row.
        lead: The end of a plain prompt that its tokens lack (`Prompter.lead`).
    """

    readings: list[Reading]
    is_cut: bool
    lead: str = ""


def checked_row(form: Form, row: Row) -> Row:
    """Return the cells that the model reads, as training would read them and under the task's names.

    Raises:
        DataError: The row is damaged, or lacks a cell.
    """
    cells, place = row
    if isinstance(cells, BadRow):
        raise cells.error
    cells = {name: None if isinstance(cell, float) and math.isnan(cell) else cell for name, cell in cells.items()}
    kinds = form.task.columns
    needed = {name: checked_cell(cells, name, kinds.get(name, "value"), place) for name in form.columns}
    empty = [name for name, cell in needed.items() if cell is None]
    if not empty and all(map(is_blank, needed.values())) and not keeps_empty_rows(form.task):
        empty = list(needed)
    if empty:
        raise DataError("The cell is empty.", where=f"{place}, column {empty[0]}")
    return {wanted: cells[name] for wanted in form.optional if (name := find_column(cells, wanted))} | needed, place


class Questions:
    """Makes the questions of one form.

    Args:
        header: The ledger's header, with the `prompt` of label words also if the run has not recorded it.
        context: The most tokens that the model reads.

    Attributes:
        length: The most tokens of a question.
    """

    def __init__(self, form: Form, config: RunConfig, header: Header, tokenizer: Any, context: int) -> None:
        self._form = form
        self._header = header
        self._tokenizer = tokenizer
        self._context = context
        self._config = config.model_copy(update={"task": form.task})
        self._task: Any = form.task
        self._text_is_message = reads_text_as_message(self._config, header)
        self.length = input_length(form.task, context)
        if form.kind == "completion" and not (isinstance(form.task, GenerationTask) or self._prompter.encoder.seq2seq):
            self.length = context  # how training cuts such a prompt depends on its answer

    def of(self, rows: Sequence[Row]) -> list[Question]:
        """Return the question of each row. A prompt or a chat template may raise anything."""
        if self._form.kind == "head":
            return list(self._of_texts(rows))
        if self._form.kind == "completion":
            return [self._of_prompt(*row) for row in rows]
        if self._form.kind == "masked":
            words = self._encoder.words
            return [
                Question([Reading(tuple(one["tokens"]), [*one["start"]] * len(words), words)], bool(one["cut"][0]))
                for one in self._encoder.prompts(rows)
            ]
        return [Question(list(self._readings(one)), bool(one["cut"][0])) for one in self._encoder.candidates(rows)]

    def prompt(self, cells: Cells, place: str) -> str | list[dict[str, Any]]:
        """Return the prompt of a completion as a reward function gets it: a text, or messages."""
        prompt = self._prompt(cells, place)
        if isinstance(prompt, str):
            return prompt
        return prompt_chat(prompt, self._prompter.encoder.other_cells(cells), place).messages

    @cached_property
    def _encoder(self) -> Any:
        """Return the encoder of training, with the length of predictions. It reads no training data."""
        config = self._config.model_copy(update={"task": self._task.model_copy(update={"max_length": self.length})})
        if not isinstance(self._task, LabelWordsTask):
            return make_encoder(config, self._tokenizer)
        encoder = make_encoder(with_prompt(config, self._header["prompt"]), self._tokenizer)
        encoder.prefix_length = few_shot_length(config, self._tokenizer, self._header["prompt"])
        return encoder

    @cached_property
    def _prompter(self) -> Prompter:
        prompting = prompting_of(self._header)
        return Prompter(self._config, self._tokenizer, prompting["chat_template_kwargs"] if prompting else {})

    def _of_texts(self, rows: Sequence[Row]) -> Iterator[Question]:
        texts, *pairs = ([cells[name] for cells, _ in rows] for name in self._form.columns)
        encoded = tokenize_texts(self._tokenizer, texts, pairs[0] if pairs else None, self.length)
        types = encoded.get("token_type_ids") if pairs else None
        encodings = encoded.encodings  # a tokenizer written in Python has none
        for index, tokens in enumerate(encoded["input_ids"]):
            is_cut = bool(encodings[index].overflowing) if encodings else len(tokens) == self.length
            yield Question([Reading(tuple(tokens), types=types[index] if types else ())], is_cut)

    def _readings(self, example: Example) -> Iterator[Reading]:
        tokens = tuple(example["tokens"])
        if words := example["words"]:
            yield Reading(tokens[:-1], [len(tokens) - 2] * len(words), words)
            return
        for length, start in zip(example["length"], example["start"], strict=True):
            choice = tokens[:length]
            tokens = tokens[length:]
            start = max(1, start)
            if self._encoder.seq2seq:
                yield Reading(choice[:start], range(length - start), choice[start:])
            else:
                yield Reading(choice[:-1], range(start - 1, length - 1), choice[start:])

    def _of_prompt(self, cells: Cells, place: str) -> Question:
        # All of a huge text may exhaust the tokenizer's memory. What remains of it is still cut, and marked.
        cells = {
            name: clipped_prompt(cell, self.length) if isinstance(cell, str) and not is_chat(cell) else cell
            for name, cell in cells.items()
        }
        prompt = self._prompt(cells, place)
        is_text = isinstance(prompt, str)
        lead = ""
        if is_text and not self._text_is_message:
            require_unicode(prompt, place)
            tokens = self._prompter.of_text(prompt)
            lead = self._prompter.lead(prompt, tokens)
        else:
            others = self._prompter.encoder.other_cells(cells)
            if is_text and isinstance(self._task, RewardTask):  # the other columns are the reward function's
                others = {name: cell for name, cell in others.items() if name in SYSTEM_COLUMNS}
            messages = [{"role": "user", "content": prompt}] if is_text else prompt
            tokens = self._prompter.of_chat(prompt_chat(messages, others, place), is_text)
        kept = self._fitted(tokens)
        return Question([Reading(tuple(kept))], len(kept) < len(tokens), lead)

    def _prompt(self, cells: Cells, place: str) -> Any:
        """Return a row's prompt: a text, or messages."""
        encoder = self._prompter.encoder
        template = self._task.prompt
        if not hasattr(self._task, "chat"):
            return encoder.text(template, cells, place)
        if template is None:
            cell = cells[self._form.columns[0]]
            if not is_chat(cell):
                return cell
            chat = parsed_chat(cell, place)
            messages = chat.get("messages", [chat]) if isinstance(chat, dict) else chat
            messages = messages[:-1] if is_of_assistant(messages[-1]) else messages
            return chat | {"messages": messages} if isinstance(chat, dict) and "messages" in chat else messages
        expression = sole_expression(template) or ""
        cell = cells.get(expression.removesuffix("[:-1]"))
        if expression.endswith("[:-1]") and isinstance(cell, str) and not is_chat(cell):
            return cell  # a question has no answer to lose
        return encoder.prompt(cells, place)

    def _fitted(self, tokens: list[int]) -> list[int]:
        """Cut a prompt as training does: a source loses its end, and a decoder's prompt its beginning."""
        if self._prompter.encoder.seq2seq:
            if len(tokens) <= self.length:
                return tokens
            added = self._tokenizer("a", return_special_tokens_mask=True)["special_tokens_mask"]
            closing = added[::-1].index(0)
            return tokens[: self.length - closing] + tokens[len(tokens) - closing :]
        if isinstance(self._task, GenerationTask):
            room = self.length - self._task.max_new_tokens
        elif len(tokens) < self._context:
            return tokens
        else:
            room = self._context - min(_LEAST_ROOM, self._context // 2)
        if len(tokens) <= room:
            return tokens
        first = int(tokens[0] == self._tokenizer.bos_token_id)
        return tokens[:first] + tokens[len(tokens) - room + first :]
