"""`kind: multiple_choice`, and `kind: classification` with a prompt: a prompt with each of its answers."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from os.path import commonprefix
from typing import TYPE_CHECKING, Any

from zoray.data.encoders.base import Encoder, Pair
from zoray.data.labels import find_label, number_of_label
from zoray.data.messages import Chat, alternatives, is_chat, parsed_chat
from zoray.data.source import Cells, Row, find_files
from zoray.data.tokens import Example, chunks, clipped, join, token_ids
from zoray.errors import DataError
from zoray.schema import LabelWordsTask, RunConfig
from zoray.schema.prompt import evaluate

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_ROWS = 2000
"""Rows from which examples for the prompt are taken."""

_TWO_WORDS = re.compile(r"[^\sĠ▁Ċčĉ][ Ġ▁]+[^\sĠ▁Ċčĉ]")
"""Finds tokens such as `of▁the`. In vocabularies, Ġ and ▁ are spaces, and Ċ, č and ĉ are other white space."""


class ChoicesEncoder(Encoder):
    """An example has all choices of a row, one after the other, with the `length`, `start` and `correct` of each.

    If label words begin with different tokens, these are its `words`, and only the right word has tokens.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._has_words = isinstance(config.task, LabelWordsTask)
        if self._has_words:
            prompt = prompt_with_examples(config, tokenizer)
            examples = prompt.removesuffix(self.task.prompt)
            # The last token may be another one where text follows.
            self.beginning = max(0, len(tokenizer(examples)["input_ids"]) - 1)
            self.task = self.task.model_copy(update={"prompt": prompt})

    @property
    def reads_all_columns(self) -> bool:
        """A chat takes its system prompt and its tools from other columns."""
        return (self.rules > 1 and not self._has_words) or super().reads_all_columns

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """See the class."""
        # A long prompt is cut to the same length for all label words, even if some have more tokens than others.
        # After a line break, a word has no space before it and may be other tokens.
        words = self.task.label_words.values() if self._has_words else ()
        longest = [f"{before}{word}" for word in words for before in " \n"]
        reserved = max(map(len, token_ids(self.tokenizer, longest)), default=0)
        for chunk in chunks(rows):
            found = [self._items(*row) for row in chunk]
            encoded = iter(self.encode_mixed([item for items, _ in found for item in items], reserved, self._by_words))
            for (items, right), (_, place) in zip(found, chunk, strict=True):
                yield self._joined([_one_answer(next(encoded), place) for _ in items], right)

    @cached_property
    def _by_words(self) -> bool:
        """Whether no token has parts of two words."""
        return not any(map(_TWO_WORDS.search, self.tokenizer.get_vocab()))

    def _items(self, cells: Cells, place: str) -> tuple[Sequence[Pair | Chat], set[int]]:
        """The prompt with each answer, and the numbers of the right ones."""
        task = self.task
        if self._has_words:
            right = {number_of_label(task, cells, place, self.rules)}
            prompt = self.text(task.prompt, cells, place)
            return [(prompt, word, place) for word in task.label_words.values()], right
        choices, right = _choices(task, cells, place)
        choices = [self._continuation(choice, cells, place) for choice in choices]
        asked = None if task.prompt is None else self.prompt(cells, place)
        messages = not all(isinstance(part, str) for part in (asked or "", *choices))
        if asked is None and not messages:
            asked, choices = _split_off_prompt(choices)
        if not (messages or task.chat):
            return [(asked or "", choice, place) for choice in choices], right
        chats = alternatives(asked or None, choices, self.other_cells(cells), place)
        return [self.without_template(chat, required=messages) or chat for chat in chats], right

    def _continuation(self, choice: Any, cells: Cells, place: str) -> Any:
        """What continues the prompt for a choice: a text, or messages."""
        if self.rules > 1 and is_chat(choice) and self.task.choice_text == "{choice}":
            return parsed_chat(choice, place)
        return self.text(self.task.choice_text, {**cells, "choice": choice}, place)

    def _joined(self, choices: list[Example], right: set[int]) -> Example:
        starts = [each["start"][0] for each in choices]
        tokens = [each["tokens"] for each in choices]
        comparable = self._has_words and not self.seq2seq and len(set(starts)) == 1
        first = _where_they_differ(tokens, starts[0]) if comparable else 0
        words: list[int] = []
        if first > 0 and len({each[first] for each in tokens}) == len(choices):
            words, starts = [each[first] for each in tokens], [first] * len(choices)
            # The right word's row serves for all.
            tokens = [each[: first + 1] if i in right else [] for i, each in enumerate(tokens)]
        return {
            "tokens": [token for each in tokens for token in each],
            "length": [len(each) for each in tokens],
            "start": starts,
            "correct": [int(i in right) for i in range(len(choices))],
            "words": words,
            "cut": [max(each["cut"][0] for each in choices)],
        }


def _one_answer(examples: list[Example], place: str) -> Example:
    """The example of a choice, up to the end of what is trained."""
    example, borders = examples[0], examples[0]["start"]
    if len(examples) > 1 or len(borders) > 2:
        what = "A choice has several turns of the assistant, and choices are compared by one."
        raise DataError(what, where=place, advice="Let the choices differ only in their last message.")
    return example if len(borders) == 1 else {**example, "tokens": example["tokens"][: borders[1]]}


def _split_off_prompt(texts: list[str]) -> tuple[str, list[str]]:
    """The whole words that all texts begin with, and the rest of each."""
    shared = commonprefix([text[:-1] for text in texts])  # noqa: RUF071 (no paths)
    size = max(0, *map(shared.rfind, " \n"))
    return shared[:size], [text[size:] for text in texts]


def prompt_with_examples(config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> str:
    """The task's prompt, after `task.examples` rather short rows with their answers.

    There are as many for each label, and at least one. They take at most half of `max_length`.
    """
    task: Any = config.task
    count = task.examples if task.examples is not None else config.trainable_rule.few_shot_examples
    chosen = ""
    texts: dict[str, list[str]] = {label: [] for label in task.label_words}
    of_each = -(-count // len(texts))
    reader, rules = Encoder(config, tokenizer), config.data_rules
    rows = reader.read(find_files(task.train, rules=rules), lambda warning: None) if count else iter(())
    for number, (cells, place) in enumerate(rows):
        if number >= _ROWS and all(len(of_label) >= of_each for of_label in texts.values()):
            break
        label = find_label(cells[task.label_column], tuple(task.label_words), rules)
        if label is not None and (number < _ROWS or len(texts[label]) < of_each):
            texts[label].append(join(reader.text(task.prompt, cells, place), task.label_words[label]) + "\n\n")
    # A brace would be read as part of the template.
    usable = [
        sorted({text for text in of_label if "{" not in text}, key=lambda text: (len(text), text))
        for of_label in texts.values()
    ]
    for number in range(of_each):
        # Of each label a rather short row, or the shortest if those do not fit.
        for part in (1 / 3, 0):
            new = "".join(each[(int(len(each) * part) + number) % len(each)] for each in usable if len(each) > number)
            if len(token_ids(tokenizer, [clipped(chosen + new, task.max_length)])[0]) <= task.max_length // 2:
                chosen += new
                break
        else:
            break
    return f"{chosen}{task.prompt}"


def _where_they_differ(answers: Sequence[Sequence[int]], start: int) -> int:
    """The place of the first token, from `start` on, that is not the same in all; 0 if one ends before."""
    for place, tokens in enumerate(zip(*answers, strict=False)):
        if place >= start and len(set(tokens)) > 1:
            return place
    return 0


def _choices(task: Any, cells: Cells, place: str) -> tuple[list[Any], set[int]]:
    """The choices of a row, each a text or messages, and the numbers of the right ones."""
    named: str | list[str] = task.choices
    choices: Any = (
        evaluate(named, cells, place) if isinstance(named, str) else [evaluate(each, cells, place) for each in named]
    )
    if not isinstance(choices, list) or len(choices) < 2 or not all(map(_is_choice, choices)):
        raise DataError(f"task.choices gives {choices!r:.200}, not several texts.", where=place, advice="Correct it.")
    answer = evaluate(task.answer, cells, place)
    right = _right(choices, answer)
    if not right:
        what = f"task.answer is none of the {len(choices)} choices."
        raise DataError(what, where=place, advice="Correct the data or task.answer.")
    if not isinstance(named, str) and isinstance(answer, str) and answer.isdecimal():
        # A CSV file has no numbers, only texts.
        number = int(answer)
        if number < len(choices) and right != {number}:
            what = f"The answer {answer!r} is the text of one choice and the number of another."
            by_text = f"[{', '.join(named)}].index({task.answer})"
            advice = f"Write `answer: {task.answer} | int` for the number, or `answer: {by_text}` for the text."
            raise DataError(what, where=place, advice=advice)
    return choices, right


def _is_choice(value: Any) -> bool:
    return isinstance(value, str) or is_chat(value)


def _right(choices: list[Any], answer: Any) -> set[int]:
    """Numbers of the choices that an answer names by text or by number, or that one of several answers names."""
    if isinstance(answer, list) and not is_chat(answer):
        return set[int]().union(*(_right(choices, each) for each in answer))
    if answer in choices:
        return {i for i, choice in enumerate(choices) if choice == answer}
    return {int(answer)} & set(range(len(choices))) if str(answer).isdecimal() else set()
