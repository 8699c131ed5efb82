"""Text that a causal language model writes after a prompt: trained on the right answer, measured on what it writes."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from os.path import commonprefix
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from zoray.config import GenerationTask, RunConfig
from zoray.config.prompt import evaluate, render
from zoray.data.base import Task, chunks, encode_answers, in_template, score_of
from zoray.data.examples import Example, Examples
from zoray.data.source import Cells, Row
from zoray.errors import DataError, reason
from zoray.forward.loss import Batch
from zoray.forward.objective import Text

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class Generation(Task):
    """`kind: generation`. An example is prompt, first right answer and `stop`; the loss is on the last two.

    Batches that text is generated for also have `prompt_ids` and `prompt_mask` (rows, width), padded on the left, and
    `references`: the right answers as JSON in UTF-8, a byte per element, padded with zeros.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._probes_generate = config.objective != "loss"
        write = Generator(tokenizer, self.pad_id, self.settings.max_new_tokens, [self.settings.stop])
        self.objective = Text(write, score_of(config.objective))

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Prompts with their first answers, and all answers for the comparison."""
        task = self.settings
        for chunk in chunks(rows):
            answers = [_answers(task, *row) for row in chunk]
            texts = [
                (render(task.prompt, *row), right[0] + task.stop, row[1])
                for row, right in zip(chunk, answers, strict=True)
            ]
            found = encode_answers(self.tokenizer, texts, task.max_length, task.max_new_tokens)
            for example, right in zip(found, answers, strict=True):
                yield {**example, "references": list(json.dumps(right, ensure_ascii=False).encode(errors="replace"))}

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """See the class."""
        tokens, starts = examples.lists("tokens", ids), examples.integers("start", ids)
        batch = self.padded(tokens, starts)
        if training and not self._probes_generate:
            return batch
        return {
            **batch,
            **self.prompts([row[:start] for row, start in zip(tokens, starts, strict=True)]),
            "references": pad_sequence(examples.lists("references", ids), batch_first=True).long(),
        }


class Generator:
    """Writes after a batch's `prompt_ids`.

    Args:
        tokenizer: of the model.
        padding: token to pad with.
        max_new_tokens: most tokens that are written.
        stops: texts that end an answer.
        temperature: 0: the likeliest token. Otherwise tokens are drawn with the batch's `draws` (rows,): equal numbers
            draw alike, so that two models are compared by the same chances.

    Attributes:
        tokens: written so far.
    """

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        padding: int,
        max_new_tokens: int,
        stops: Sequence[str],
        temperature: float = 0.0,
    ) -> None:
        self.tokenizer, self.stops, self.temperature, self.tokens = tokenizer, list(stops), temperature, 0
        single = [tokenizer(stop, add_special_tokens=False, verbose=False)["input_ids"] for stop in stops]
        self._ends = {each[0] for each in single if len(each) == 1}
        self._settings: dict[str, Any] = {
            "max_new_tokens": max_new_tokens,
            "do_sample": False,
            "num_beams": 1,
            "repetition_penalty": 1.0,
            "use_cache": True,
            "pad_token_id": padding,
        }
        if len(self._ends) < len(self.stops) or any(stop[0].isalnum() for stop in stops):
            # Most words have another token after a space.
            self._settings |= {"stop_strings": self.stops, "tokenizer": tokenizer}

    def __call__(self, model: nn.Module, batch: Batch) -> list[str]:
        """What the model writes after each prompt, up to the first stop, without white space around it."""
        return self.answers(model, batch, self.temperature)[0]

    def answers(self, model: nn.Module, batch: Batch, temperature: float) -> tuple[list[str], list[list[int]]]:
        """The same texts at any temperature, and each answer's tokens, including the end token."""
        ids, settings = batch["prompt_ids"], dict(self._settings)
        own = model.generation_config.eos_token_id  # type: ignore[union-attr]
        ends = {*self._ends, *(own if isinstance(own, list) else [own]), self.tokenizer.eos_token_id} - {None}
        if temperature:
            settings["logits_processor"] = [partial(_draw, temperature, batch["draws"].tolist(), ids.shape[1])]
        written = model.generate(  # type: ignore[operator]
            input_ids=ids, attention_mask=batch["prompt_mask"], eos_token_id=sorted(ends) or None, **settings
        )[:, ids.shape[1] :]
        ended = torch.isin(written, torch.tensor([*ends], dtype=torch.int64, device=written.device)).cumsum(1)
        lengths, rows = (ended == 0).sum(1).tolist(), written.tolist()
        self.tokens += sum(lengths)
        texts = self.tokenizer.batch_decode(rows, skip_special_tokens=True)
        for stop in self.stops:
            texts = [text.split(stop, 1)[0] for text in texts]
        return [text.strip() for text in texts], [row[: size + 1] for row, size in zip(rows, lengths, strict=True)]


def _draw(
    temperature: float, draws: Sequence[int], start: int, written: torch.Tensor, logits: torch.Tensor
) -> torch.Tensor:
    """Leave each row one token, drawn with a number that depends on its draw and its place alone."""
    numbers = [np.random.default_rng((draw, written.shape[1] - start)).random() for draw in draws]
    shares = (logits.float() / temperature).softmax(1).cumsum(1)
    chosen = torch.tensor(numbers, device=logits.device)[:, None] * shares[:, -1:]
    return torch.full_like(logits, -torch.inf).scatter_(1, torch.searchsorted(shares, chosen), 0.0)


def _answers(task: GenerationTask, cells: Cells, place: str) -> list[str]:
    found = evaluate(task.answer, cells, place)
    found = [found] if isinstance(found, str) else found
    found = [each.strip() if isinstance(each, str) else each for each in found] if isinstance(found, list) else found
    if not isinstance(found, list) or not found or not all(isinstance(each, str) and each for each in found):
        raise DataError(
            f"task.answer gives {found!r}, not a text or a list of texts.",
            where=place,
            advice="Remove rows without an answer from the data, or correct task.answer.",
        )
    if any(task.stop in each for each in found):
        what = f"An answer contains task.stop, {task.stop!r}, where the model's answers end."
        raise DataError(what, where=place, advice="Set task.stop to a text that no answer contains.")
    return found


def _message(given: dict[str, Any]) -> dict[str, Any]:
    """A message with `role` and `content`; ShareGPT's have other names."""
    if "from" not in given:
        return given
    role = {"human": "user", "gpt": "assistant"}.get(given["from"], given["from"])
    return {"role": role, "content": given["value"]}


class CausalLM(Task):
    """`kind: causal_lm`. Labels are the tokens themselves; the loss shifts them, as in `transformers`.

    Without a prompt, an example is a sequence of exactly `max_length` tokens, cut from all documents joined by the
    end-of-text token. With one, an example is a row: prompt, completion, end of text. The loss is on the last two.
    A row may also be a chat in place of a text: the loss is on its last message.
    """

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Sequences, completions, or chats."""
        task, tokenizer = self.settings, self.tokenizer
        if task.prompt is None:
            for first in rows:
                cell = first[0][task.text_column]
                if isinstance(cell, str) and re.match(r"""\[\{["'](role|from|content)["']""", cell):
                    advice = "Write the data as JSONL or Parquet, with lists."
                    raise DataError("This chat is a text, and no list of messages.", where=first[1], advice=advice)
                chat = isinstance(cell, list)
                yield from (self._chats if chat else self._pack)(chain([first], rows), task.text_column)
            return
        for chunk in chunks(rows):
            texts = [
                (render(task.prompt, cells, place), cells[task.text_column] + (tokenizer.eos_token or ""), place)
                for cells, place in chunk
            ]
            yield from encode_answers(tokenizer, texts, task.max_length)

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Tokens, and labels from the completion on."""
        return self.padded(examples.lists("tokens", ids), examples.integers("start", ids))

    def _chats(self, rows: Iterator[Row], column: str) -> Iterator[Example]:
        for chunk in chunks(rows):
            texts = []
            for cells, place in chunk:
                try:
                    *before, last = map(_message, cells[column])
                    if last["role"] != "assistant":
                        raise ValueError(f"its last message is of {last['role']!r}, and not of 'assistant'")
                    whole = in_template(self.tokenizer, [*before, last], answered=True)
                    prompt = commonprefix([in_template(self.tokenizer, before), whole])  # noqa: RUF071 (no paths)
                except Exception as error:
                    what = f"The model's chat template does not take this chat: {reason(error)}."
                    advice = 'Write [{"role": "user", "content": ...}, {"role": "assistant", "content": ...}].'
                    raise DataError(what, where=f"{place}, column {column}", advice=advice) from error
                texts.append((prompt, whole[len(prompt) :], place))
            yield from encode_answers(self.tokenizer, texts, self.settings.max_length, templated=True)

    def _pack(self, rows: Iterator[Row], column: str) -> Iterator[Example]:
        length, end = self.settings.max_length, self.tokenizer.eos_token_id
        rest: list[int] = []
        packed = 0
        for chunk in chunks(rows):
            for ids in self.tokenizer([cells[column] for cells, _ in chunk], verbose=False)["input_ids"]:
                rest += [*ids, end] if end is not None and ids[-1:] != [end] else ids
            whole = len(rest) // length
            yield from ({"tokens": rest[i * length : (i + 1) * length], "start": [0], "cut": [0]} for i in range(whole))
            packed, rest = packed + whole, rest[whole * length :]
        if not packed:
            raise DataError(
                f"All documents together have {len(rest)} tokens: less than one sequence of max_length {length}.",
                where=f"column {column}",
                advice="Lower task.max_length, or give more text.",
            )
