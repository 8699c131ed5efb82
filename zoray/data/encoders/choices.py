"""`kind: multiple_choice`, and `kind: classification` with a prompt: a prompt with each of its choices."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import batched
from os.path import commonprefix
from string import ascii_lowercase
from typing import TYPE_CHECKING, Any, cast

from zoray.data import DataConfig
from zoray.data.cells import as_text, as_texts
from zoray.data.chat.messages import Chat, alternatives, is_chat, parsed_chat
from zoray.data.chat.repeated_prompt import Exchange, with_one_prompt
from zoray.data.encoders import formatted, refusals, useless_rows
from zoray.data.encoders.base import Encoder, Pair, Verbatim, with_end
from zoray.data.encoders.unread import Note, notes_of_chat, notes_of_prompt, noting
from zoray.data.labels import find_label, integer, label_key, number_of_label
from zoray.data.prompting import VARIABLES, template_text
from zoray.data.source import Cells, Row, find_files
from zoray.data.tokens import CHUNK, Example, clipped, cut_to, join, token_ids
from zoray.errors import DataError
from zoray.model.forward.shared_prefixes import common_length
from zoray.model.weights.masked import is_masked
from zoray.schema.prompt import MASK, evaluate
from zoray.schema.tasks.supervised import LabelWordsTask, MultipleChoiceTask
from zoray.schema.traits import Trait
from zoray.system.files import File

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


_ROWS = 2000
"""Number of rows among which few-shot examples are chosen. More are read only while a label has too few."""

_TWO_WORDS = re.compile(r"[^\sĠ▁Ċčĉ][ Ġ▁]+[^\sĠ▁Ċčĉ]")
"""Pattern of tokens such as `of▁the`. In vocabularies, Ġ and ▁ are spaces, and Ċ, č and ĉ are other white space."""


class ChoicesEncoder(Encoder[LabelWordsTask | MultipleChoiceTask]):
    """An example has all choices of a row, one after the other, with the `length`, `start` and `correct` of each.

    If label words begin with different tokens, these are its `words`, and only the right word has tokens.
    The choices of a multiple choice have the same tokens before their `start`. Preferences end with a stop token.
    """

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._has_words = isinstance(config.task, LabelWordsTask)
        # A row's choices are cut together. Label words reserve the same room in all rows instead.
        are_together = isinstance(config.task, MultipleChoiceTask) and Trait.SEPARATE_CHOICES not in config.traits
        self._shares_prompt = are_together and not self.seq2seq
        self._are_answers = self._shares_prompt and has_preferences(config)
        self._eos = str(tokenizer.eos_token or "") if self._are_answers else ""
        self._template_text = template_text(config, tokenizer)
        if isinstance(self.task, LabelWordsTask):
            prompt = prompt_with_examples(config, tokenizer)
            few_shot_prefix = prompt.removesuffix(self.task.prompt)
            # The last token may be another one where text follows.
            self.prefix_length = max(0, len(tokenizer(few_shot_prefix)["input_ids"]) - 1)
            self.task = self.task.model_copy(update={"prompt": prompt})

    @property
    def reads_all_columns(self) -> bool:
        """Return whether rows keep all columns. A chat takes its system prompt and its tools from them."""
        return not self._has_words or super().reads_all_columns

    def read(self, files: list[File], warn: Callable[[str], None], held_out: bool = False) -> Iterator[Row]:
        """Yield the rows, and warn of a mask, and of what the model does not read of preferences."""
        if self._has_words and not self.seq2seq and (mask := MASK.search(self._prompt_template)):
            warn(f"the model is no masked language model: it reads {mask[0]} as text, and label words come last.")
        rows = super().read(files, warn, held_out)
        if not self._are_answers:
            return rows
        return noting(formatted.checking_first(rows, self._markup, warn), self._notes, warn)

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        for chunk in batched(rows, CHUNK):
            rights = [self._right(*row) for row in chunk]
            for (items, whole, choices), right, (_, place) in zip(self._choices(chunk), rights, chunk, strict=True):
                example = self._concatenate(choices, right)
                fault = _fault(items, whole, choices, right)
                if example["cut"][0] and isinstance(items[0], Chat) and getattr(self.task, "skip_long_chats", False):
                    fault = useless_rows.LONG_CHAT, ""
                yield {**example, useless_rows.FAULT: useless_rows.fault_note(*fault, place)} if fault else example

    def candidates(self, rows: Sequence[Row]) -> list[Example]:
        """Return the examples of rows that need no answer, as if the first choice were the right one."""
        return [self._concatenate(choices, {0}) for _, _, choices in self._choices(rows)]

    def _choices(self, rows: Sequence[Row]) -> Iterator[tuple[Sequence[Pair | Chat], list[Example], list[Example]]]:
        """Yield each row's prompt with each choice, and their examples before and after they are cut together."""
        # A long prompt is cut to the same length for all label words, even if some have more tokens than others.
        # After a line break, a word has no space before it and may be other tokens.
        words = self.task.label_words.values() if isinstance(self.task, LabelWordsTask) else ()
        spellings = [f"{before}{word}" for word in words for before in " \n"]
        reserved = max(map(len, token_ids(self.tokenizer, spellings)), default=0)
        parsed = [self._items(cells, place) for cells, place in rows]
        all_items = [item for items in parsed for item in self._as_answers(items)]
        encoded = iter(self.encode_mixed(all_items, reserved, self._tokens_stay_in_words))
        for items, (_, place) in zip(parsed, rows, strict=True):
            whole = [_single_turn(next(encoded), place) for _ in items]
            yield items, whole, self._after_one_prompt(whole, items[0], place) if self._shares_prompt else whole

    @property
    def _cut_length(self) -> int:
        """Leave choices whole that `_after_one_prompt` cuts together."""
        return sys.maxsize if self._shares_prompt else self.task.max_length

    def _as_answers(self, items: Sequence[Pair | Chat]) -> Sequence[Pair | Chat]:
        """Give a row's chats the same switch for reasoning, and its preferences in plain text the EOS token."""
        chats = [item for item in items if isinstance(item, Chat)]
        if len(chats) == len(items) and self._shares_prompt:
            return self.template.in_one_mode(chats)
        return items if chats else [with_end(pair, self._eos) for pair in cast(Sequence[Pair], items)]

    def _after_one_prompt(self, choices: list[Example], first: Pair | Chat, place: str) -> list[Example]:
        """Cut the choices of a row to `max_length`. All keep as much of the prompt as the longest has room for."""
        rows = [choice["tokens"] for choice in choices]
        starts = [choice["start"][0] for choice in choices]
        start = min(starts)  # an answer in plain text may merge with the prompt's last token
        if isinstance(first, Chat):
            self._require_one_prompt([row[:end] for row, end in zip(rows, starts, strict=True)], place)
        elif self.task.prompt is None and not first[0]:  # a script without spaces has no words to split off
            start = min(common_length(row[:-1], rows[0]) for row in rows)
        length = self.task.max_length
        longest = min(max(map(len, rows)) - start, length - min(start, length // 2))
        bos = self.tokenizer.bos_token_id
        return [cut_to({**choice, "start": [start]}, place, bos, length, longest) for choice in choices]

    def _require_one_prompt(self, prompts: list[Sequence[int]], place: str) -> None:
        for prompt in prompts[1:]:
            if prompt != prompts[0]:
                shared = common_length(prompts[0], prompt)
                one, other = (self.tokenizer.decode(list(row[shared : shared + 20])) for row in (prompts[0], prompt))
                what = f"The choices answer different prompts: one has {one!r} where another has {other!r}."
                raise DataError(what, where=place, advice="Let the choices differ only in their last message.")

    @cached_property
    def _tokens_stay_in_words(self) -> bool:
        """Return whether no token has parts of two words."""
        return not any(map(_TWO_WORDS.search, self.tokenizer.get_vocab()))

    def _right(self, cells: Cells, place: str) -> set[int]:
        """Return the indices of a row's right choices."""
        if isinstance(self.task, LabelWordsTask):
            return {number_of_label(self.task, cells, place)}
        return choices_of(self.task, cells, place)[1]

    def _items(self, cells: Cells, place: str) -> Sequence[Pair | Chat]:
        """Return the prompt with each choice."""
        task = self.task
        if isinstance(task, LabelWordsTask):
            prompt = self.text(task.prompt, cells, place)
            return [(prompt, word, place) for word in task.label_words.values()]
        question, choices, _, is_split = self._exchange(task, cells, place)
        has_messages = not all(isinstance(part, str) for part in (question or "", *choices))
        is_plain = not (has_messages or task.chat)
        if question is None and not has_messages:
            # Texts that have taken the place of the row's prompt have a format of their own.
            is_plain = is_plain or task.prompt is not None or self.is_formatted(choices[0])
            question, choices = _split_off_prompt(choices)
        if is_plain:
            prompt = question or ""
            if is_split or (self._are_answers and self._is_continued(prompt)):
                return [Verbatim(prompt, choice, place) for choice in choices]
            return [(prompt, choice, place) for choice in choices]
        chats = alternatives(question or None, choices, self.other_cells(cells), place)
        return [self.without_template(chat, required=has_messages) or chat for chat in chats]

    def _exchange(self, task: MultipleChoiceTask, cells: Cells, place: str) -> Exchange:
        """Return a row's prompt and what continues it for each choice."""
        _, choices = _given_choices(task, cells, place)
        choices = [self._continuation(task.choice_text, choice, cells, place) for choice in choices]
        question = None if task.prompt is None else self.prompt(cells, place)
        if question is None or not self._are_answers:
            return Exchange(question, choices)
        return with_one_prompt(question, choices, not task.chat, place)

    def _markup(self, cells: Cells, place: str) -> Iterator[str]:
        assert isinstance(self.task, MultipleChoiceTask)
        exchange = self._exchange(self.task, cells, place)
        yield from formatted.of_prompt(self, exchange.prompt)
        yield from formatted.of_ending(self, exchange.answers[0])

    def _notes(self, cells: Cells, place: str) -> Iterator[Note]:
        """Yield what the model does not read of a row, or reads otherwise than the row has it."""
        assert isinstance(self.task, MultipleChoiceTask)
        exchange = self._exchange(self.task, cells, place)
        if exchange.note:
            yield exchange.note
        yield from notes_of_chat(exchange.prompt, self._template_text, place, is_answer=False)
        yield from notes_of_prompt(exchange.prompt, exchange.answers[0], place)
        for answer in exchange.answers:
            yield from notes_of_chat(answer, self._template_text, place, is_answer=True)

    def _continuation(self, choice_text: str, choice: Any, cells: Cells, place: str) -> Any:
        """Return what continues the prompt for a choice: a text, or messages."""
        if is_chat(choice) and choice_text == "{choice}":
            return parsed_chat(choice, place)
        return self.text(choice_text, {**cells, "choice": choice}, place)

    def _concatenate(self, choices: list[Example], right: set[int]) -> Example:
        """Return the example of a row, from those of its choices."""
        starts = [choice["start"][0] for choice in choices]
        rows = [choice["tokens"] for choice in choices]
        comparable = self._has_words and not self.seq2seq and len(set(starts)) == 1
        position = _first_difference(rows, starts[0]) if comparable else 0
        words: list[int] = []
        if position > 0 and len({row[position] for row in rows}) == len(choices):
            # One token tells all label words apart, so the right word's row serves for all.
            words = [row[position] for row in rows]
            starts = [position] * len(choices)
            rows = [row[: position + 1] if i in right else [] for i, row in enumerate(rows)]
        return {
            "tokens": [token for row in rows for token in row],
            "length": [len(row) for row in rows],
            "start": starts,
            "correct": [int(i in right) for i in range(len(choices))],
            "words": words,
            "cut": [max(choice["cut"][0] for choice in choices)],
            VARIABLES: choices[0].get(VARIABLES, ()),
        }


def has_preferences(config: DataConfig) -> bool:
    """Return whether choices are whole answers: the loss is DPO's, or the right one is always in the same column."""
    task = config.task
    assert isinstance(task, MultipleChoiceTask)
    is_fixed = isinstance(task.choices, list) and (task.answer in task.choices or task.answer.isdecimal())
    return is_fixed or config.loss == "dpo"


def choices_of(task: MultipleChoiceTask, cells: Cells, place: str) -> tuple[list[Any], set[int]]:
    """Return the choices of a row, each a text or messages, and the numbers of the right ones.

    Raises:
        DataError: There are no choices, or the answer names none of them, or may name either of two.
    """
    given, choices = _given_choices(task, cells, place)
    answer = evaluate(task.answer, cells, place)
    has_numbers = isinstance(given, list) and given != choices
    if isinstance(task.choices, list) and task.answer in task.choices:  # it names a column, whatever that holds
        return choices, {task.choices.index(task.answer)} if has_numbers else _exactly(choices, answer)
    named = as_text(answer) if has_numbers else answer
    right = _exactly(choices, named) or _loosely(choices, named)
    if not right:
        raise refusals.unknown_answer(task, answer, choices, place)
    # Only beside a list of texts does the answer's type tell a number from a text: a CSV file has no types.
    is_untyped = isinstance(task.choices, list) or given != choices
    may_be_index = isinstance(named, str) and named.isdecimal() and int(named) < len(choices)
    if is_untyped and may_be_index and right != {int(named)}:
        raise _ambiguous(task, answer, given, place)
    return choices, right


def _given_choices(task: MultipleChoiceTask, cells: Cells, place: str) -> tuple[Any, list[Any]]:
    """Return the choices as a row has them, and each as a text or messages."""
    if isinstance(task.choices, str):
        given = evaluate(task.choices, cells, place)
    else:
        given = [evaluate(expression, cells, place) for expression in task.choices]
    choices = as_texts(given)
    are_choices = isinstance(choices, list) and all(isinstance(choice, str) or is_chat(choice) for choice in choices)
    if not are_choices or len(choices) < 2:
        raise refusals.no_choices(task, given, place)
    return given, choices


def _exactly(choices: list[Any], answer: Any) -> set[int]:
    """Return the indices of the choices that an answer, or one of several, names by text or by number."""
    if isinstance(answer, list) and not is_chat(answer):
        return {index for element in answer for index in _exactly(choices, element)}
    if answer in choices:
        return {i for i, choice in enumerate(choices) if choice == answer}
    is_index = str(answer).isdecimal() and int(answer) < len(choices)
    return {int(answer)} if is_index else set()


def _loosely(choices: list[Any], answer: Any) -> set[int]:
    """Return the choices for an answer such as `1.0`, ` paris` or `B`, unless it has several readings."""
    answer = as_texts(answer)
    if isinstance(answer, list):
        parts = [_loosely(choices, element) for element in answer]
        return set().union(*parts) if all(parts) else set()
    if answer is None:
        return set()
    key = label_key(str(answer))
    keys = [label_key(str(choice)) for choice in choices]
    readings = {
        i for i, other in enumerate(keys) if key in (other, ascii_lowercase[i : i + 1] or None) or integer(key) == i
    }
    return readings if len(readings) == 1 else set()


def _ambiguous(task: MultipleChoiceTask, answer: Any, given: Any, place: str) -> DataError:
    what = f"The answer {answer!r} is the text of one choice and the number of another."
    by_number = f"`answer: {task.answer} | int` for the number"
    if isinstance(given, str):
        return DataError(what, where=place, advice=f"Write {by_number}. For the text, use JSONL with lists of texts.")
    listed = task.choices if isinstance(task.choices, str) else f"[{', '.join(task.choices)}]"
    as_strings = f"""`choices: "{listed} | map('string') | list"`"""
    advice = f"Write {as_strings}, with {by_number} or `answer: {task.answer} | string` for the text."
    return DataError(what, where=place, advice=advice)


def _fault(
    items: Sequence[Pair | Chat], whole: list[Example], choices: list[Example], right: set[int]
) -> tuple[str, str] | None:
    """Return what is wrong with a row's choices, and the cause. `whole` has them before they are cut together."""
    first = min(right)
    twins = [i for i, choice in enumerate(choices) if i != first and choice["tokens"] == choices[first]["tokens"]]
    fault = useless_rows.ALL_EQUAL
    if len(twins) < len(choices) - 1:
        fault = useless_rows.TIE
        twins = [i for i in twins if i not in right]
    if not twins:
        item = items[first]
        is_empty = useless_rows.says_nothing(item.messages[-1]) if isinstance(item, Chat) else not item[1].strip()
        return (useless_rows.EMPTY_CHOICE, "") if is_empty else None
    if all(items[i] == items[first] for i in twins):
        return fault, useless_rows.SAME_TEXT
    is_cut = any(whole[i]["cut"][0] or whole[i]["tokens"] != whole[first]["tokens"] for i in twins)
    return fault, useless_rows.SAME_AFTER_CUT if is_cut else useless_rows.SAME_TOKENS


def _single_turn(examples: list[Example], place: str) -> Example:
    """Return the example of a choice, up to the end of what is trained."""
    example = examples[0]
    boundaries = example["start"]
    if len(examples) > 1 or len(boundaries) > 2:
        what = "A choice has several turns of the assistant, and choices are compared by one."
        advice = "Let the choices differ only in their last message. For several answers, write a row for each pair."
        raise DataError(what, where=place, advice=advice)
    return example if len(boundaries) == 1 else {**example, "tokens": example["tokens"][: boundaries[1]]}


def _split_off_prompt(texts: list[str]) -> tuple[str, list[str]]:
    """Return the whole words that all texts begin with, and the rest of each."""
    shared = commonprefix([text[:-1] for text in texts])  # noqa: RUF071 (no paths)
    size = max(0, shared.rfind(" "), shared.rfind("\n"))
    return shared[:size], [text[size:] for text in texts]


def prompt_with_examples(config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> str:
    """Return the task's prompt, after `task.examples` few-shot examples.

    Every label gets equally many, rounded up. They take at most half of `max_length`.
    """
    task = config.task
    assert isinstance(task, LabelWordsTask)
    count = task.examples or 0
    per_label = math.ceil(count / len(task.label_words))
    pools = _few_shot_pools(config, tokenizer, per_label) if count else []

    def fits(text: str) -> bool:
        (tokens,) = token_ids(tokenizer, [clipped(text, task.max_length)])
        return len(tokens) <= config.task.max_length // 2

    prefix = ""
    for shot in range(per_label):
        # Of each label a rather short row, or the shortest if those do not fit.
        for quantile in (1 / 3, 0):
            texts = [pool[(int(len(pool) * quantile) + shot) % len(pool)] for pool in pools if len(pool) > shot]
            if fits(prefix + "".join(texts)):
                prefix += "".join(texts)
                break
        else:
            break
    return f"{prefix}{task.prompt}"


def around_mask(reader: Encoder[Any], prompt: str, cells: Cells, place: str) -> tuple[str, str]:
    """Return a row's text before the prompt's own mask, and after it. Its cells may spell out other masks."""
    before = reader.text(MASK.split(prompt)[0], cells, place)
    whole = reader.text(prompt, cells, place)  # its end may use a variable that its beginning sets
    return before, MASK.sub("", whole[len(before) :], count=1)


def _few_shot_pools(config: DataConfig, tokenizer: PreTrainedTokenizerBase, per_label: int) -> list[list[str]]:
    """Return for each label its training rows as prompt and label word, the shortest first."""
    task = config.task
    assert isinstance(task, LabelWordsTask)
    reader = Encoder[Any](config, tokenizer)
    rows = reader.read(find_files(task.train), warn=lambda warning: None)
    pools: dict[str, list[str]] = {label: [] for label in task.label_words}
    masked = is_masked(config.model_keys)

    def answered(cells: Cells, place: str, word: str) -> str:
        if not masked:
            return join(reader.text(task.prompt, cells, place), word)
        return word.strip().join(around_mask(reader, task.prompt, cells, place))

    for number, (cells, place) in enumerate(rows):
        if number >= _ROWS and all(len(pool) >= per_label for pool in pools.values()):
            break
        label = find_label(cells[task.label_column], tuple(task.label_words))
        if label is not None and (number < _ROWS or len(pools[label]) < per_label):
            pools[label].append(answered(cells, place, task.label_words[label]) + "\n\n")

    def is_plain(text: str) -> bool:
        """Return whether nothing of a text would be read as part of the template."""
        return "{" not in text and not (masked and MASK.search(text))

    usable = [set(filter(is_plain, pool)) for pool in pools.values()]
    return [sorted(pool, key=lambda text: (len(text), text)) for pool in usable]


def _first_difference(rows: Sequence[Sequence[int]], start: int) -> int:
    """Return the first position from `start` on where the rows have different tokens, or 0 if one ends before."""
    by_position = enumerate(zip(*rows, strict=False))
    return next((position for position, tokens in by_position if position >= start and len(set(tokens)) > 1), 0)
