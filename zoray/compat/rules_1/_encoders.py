"""Encoders under `data_rules: 1`. They clip no text before it is tokenized, keep a second BOS, and know few chats."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from os.path import commonprefix
from typing import Any

from zoray._core.data.chat.messages import Chat, completed
from zoray._core.data.class_labels.classes import Classes
from zoray._core.data.encoders.base import Encoder, Pair
from zoray._core.data.encoders.choices import ChoicesEncoder
from zoray._core.data.encoders.documents import Documents
from zoray._core.data.encoders.reward import RewardEncoder
from zoray._core.data.encoders.supervised import CausalEncoder
from zoray._core.data.source import Cells, Row
from zoray._core.data.tokens import Example, chunks, encode_answers, encode_pairs, token_ids
from zoray._core.schema.prompt import label_text
from zoray._core.schema.tasks.base import CellKind
from zoray._core.system.files import File
from zoray.compat.rules_1._data import read_rows, render
from zoray.compat.rules_2._template import in_template
from zoray.errors import DataError, reason


@cache
def frozen_class(cls: type) -> type:
    """Return the frozen form of a class. For a subclass without one, put the nearest one beneath its own methods."""
    if cls in _FROZEN:
        return _FROZEN[cls]
    nearest = next(_FROZEN[base] for base in cls.__mro__ if base in _FROZEN)
    return cls if issubclass(cls, nearest) else type(cls.__name__, (cls, nearest), {})


class _Encoder(Encoder):
    @property
    def reads_all_columns(self) -> bool:
        return bool(self.task.reads_all_columns)

    def read(self, files: list[File], warn: Callable[[str], None], held_out: bool = False) -> Iterator[Row]:
        # All columns are required, and sorted: the order of the cells is part of a reward's examples.
        columns: dict[str, CellKind] = dict.fromkeys(self.task.optional_columns, "value") | self.task.columns
        return read_rows(files, dict(sorted(columns.items())), self.reads_all_columns)

    def text(self, prompt: str, cells: Cells, place: str) -> str:
        return render(prompt, cells, place, self.rules)

    def prompt(self, cells: Cells, place: str) -> Any:
        return self.text(self.task.prompt, cells, place)

    def encode_pairs(self, pairs: Sequence[Pair], reserved: int = 0, whole_words: bool = False) -> list[Example]:
        if not pairs:
            return []
        length = self.task.max_length
        if self.seq2seq:
            return encode_pairs(self.tokenizer, pairs, length)
        return encode_answers(self.tokenizer, pairs, length, reserved, self.prefix_length, whole_words=whole_words)


class _Causal(_Encoder, CausalEncoder):
    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        for chunk in chunks(rows):
            first_cells, first_place = chunk[0]
            if self.task.prompt is not None:
                for examples in self.encode_mixed([self._pair_or_chat(*row) for row in chunk]):
                    yield from examples
            elif not self._documents.is_document(first_cells[self.task.text_column]):
                yield from self._encode_last_messages(chunk)
            elif self.seq2seq:
                raise self.needs_pairs(first_place)
            else:
                yield from ({"tokens": tokens} for tokens in self._documents.tokenize(chunk))

    def _pair_or_chat(self, cells: Cells, place: str) -> Pair | Chat:
        cell = cells[self.task.text_column]
        prompt = self.prompt(cells, place)
        if type(cell) in (int, float):
            cell = str(cell)
        if not isinstance(cell, str):
            kind = "null" if cell is None else f"a {type(cell).__name__}"
            what = f"The completion is {kind}; it must be a text."
            raise DataError(what, where=f"{place}, column {self.task.text_column}", advice="Correct or remove the row.")
        if self.task.chat:
            chat = completed(prompt, cell, self.other_cells(cells), place)
            pair = self.without_template(chat, required=False)
            if pair is None:
                return chat
            prompt, cell, _ = pair
        return prompt, cell if self.seq2seq else cell + self._eos, place

    def _encode_last_messages(self, rows: list[Row]) -> list[Example]:
        """Encode chats with the loss on their last message alone."""
        column = self.task.text_column
        texts = []
        for cells, place in rows:
            try:
                *before, last = map(_from_sharegpt, cells[column])
                if last["role"] != "assistant":
                    raise ValueError(f"its last message is of {last['role']!r}, and not of 'assistant'")
                whole = in_template(self.tokenizer, [*before, last], answered=True)
                prompt = commonprefix([in_template(self.tokenizer, before), whole])  # noqa: RUF071 (no paths)
            except Exception as error:
                what = f"The model's chat template does not take this chat: {reason(error)}."
                advice = 'Write [{"role": "user", "content": ...}, {"role": "assistant", "content": ...}].'
                raise DataError(what, where=f"{place}, column {column}", advice=advice) from error
            texts.append((prompt, whole[len(prompt) :], place))
        return encode_answers(self.tokenizer, texts, self.task.max_length, templated=True)


def _from_sharegpt(message: dict[str, Any]) -> dict[str, Any]:
    """Return a message with `role` and `content`; ShareGPT's have other names."""
    if "from" not in message:
        return message
    role = {"human": "user", "gpt": "assistant"}.get(message["from"], message["from"])
    return {"role": role, "content": message["value"]}


class _Documents(Documents):
    def is_document(self, cell: Any) -> bool:
        return isinstance(cell, str)

    def tokenize(self, rows: list[Row]) -> Iterator[list[int]]:
        eos = self._tokenizer.eos_token_id
        for tokens in token_ids(self._tokenizer, [cells[self._column] for cells, _ in rows], special=True):
            yield tokens if eos is None or tokens[-1:] == [eos] else [*tokens, eos]


class _Choices(_Encoder, ChoicesEncoder):
    def _continuation(self, choice_text: str, choice: Any, cells: Cells, place: str) -> Any:
        return self.text(choice_text, {**cells, "choice": choice}, place)


class _Reward(_Encoder, RewardEncoder):
    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        room = self.task.max_length - self.task.max_new_tokens
        templated = self.task.chat and self.has_template
        for chunk in chunks(rows):
            texts = prompts = [self.prompt(*row) for row in chunk]
            if templated:
                texts = [in_template(self.tokenizer, [{"role": "user", "content": prompt}]) for prompt in prompts]
            tokens = token_ids(self.tokenizer, texts, special=not templated)
            for prompt, ids, (cells, place) in zip(prompts, tokens, chunk, strict=True):
                if not 2 <= len(ids) <= room:
                    what = f"The prompt has {len(ids)} tokens, and there is room for 2 to {room}."
                    raise DataError(what, where=place, advice="Raise task.max_length, or remove the row.")
                reference = json.dumps([prompt, cells], ensure_ascii=False, default=str).encode(errors="replace")
                yield {"tokens": ids, "start": [len(ids) - 1], "cut": [0], "references": list(reference)}


class _Classes(Classes):
    def number(self, cell: Any, place: str) -> int:
        text = label_text(cell)
        if text not in self.numbers:
            raise self._unknown(text, place)
        return self.numbers[text]


_FROZEN: dict[type, type] = {
    Encoder: _Encoder,
    CausalEncoder: _Causal,
    ChoicesEncoder: _Choices,
    RewardEncoder: _Reward,
    Documents: _Documents,
    Classes: _Classes,
}
