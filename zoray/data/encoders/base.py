"""What all encoders share: reading rows, prompts, and the choice between plain text and the chat template."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from zoray.data import DataConfig, tokens
from zoray.data.chat.messages import SYSTEM_COLUMNS, Chat, is_chat, parsed_chat, plain_texts
from zoray.data.chat.parser import ALL_SPACE
from zoray.data.chat.references import frame_of
from zoray.data.chat.template import ChatTemplate, Rendered
from zoray.data.chat.turns import excerpt, is_of_assistant
from zoray.data.encoders.useless_rows import counting_blank
from zoray.data.held_out import rows_of_side
from zoray.data.oddities import refusing_doubts
from zoray.data.prompting import VARIABLES, divides_at_prompt, own_template, template_of
from zoray.data.readers.missing_column import naming_keys
from zoray.data.source import Cells, Row, find_column, keeps_empty_rows, read_rows
from zoray.data.tokens import Example
from zoray.data.unused import UnusedColumns, warn_of_class_numbers, warn_of_labels
from zoray.errors import DataError, ModelError
from zoray.model.weights.seq2seq import is_seq2seq
from zoray.schema.prompt import columns, evaluate, render, sole_expression
from zoray.schema.tasks.base import TaskSection
from zoray.schema.traits import Trait
from zoray.system.files import File

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Pair = tuple[str, str, str]
"""A prompt, its answer, and the place of their row."""


class Verbatim(NamedTuple):
    """A `Pair` whose answer follows its prompt directly, without a space between them."""

    prompt: str
    answer: str
    place: str


class Encoder[Section: TaskSection]:
    """Base class of encoders, which turn the rows of a data set into tokenized examples.

    A subclass implements `encode`, and a `TaskSection` names it as its `encoder`. A run computes
    `finish(encode(read(files)))`, and may call `encode` on one chunk of rows at a time.

    Attributes:
        task: The section `task` of the configuration.
        seq2seq: Whether the model is an encoder-decoder. An example is then its source, and from `start` its target.
        masked: Whether the model is a masked language model. An example then has its mask at `start`.
        prefix_length: Number of tokens in the few-shot prefix that all prompts share. Truncation keeps it.

    Example:
        An encoder that trains on the last word of each text. The loss is on the tokens from `start` on.

        >>> class LastWord(zoray.Encoder):
        ...     def encode(self, rows):
        ...         for cells, place in rows:  # `place` is the file and line, for messages
        ...             prompt, last_word = cells["text"].rsplit(" ", 1)
        ...             yield from self.encode_pairs([(prompt, last_word, place)])
        >>> encoder = LastWord(zoray.config.load("run.yaml"), tokenizer)
        >>> (example,) = encoder.encode([({"text": "10 plus one is 11."}, "line 1")])
        >>> tokenizer.decode(example["tokens"][example["start"][0] :], skip_special_tokens=True)
        ' 11.'
    """

    masked = False
    prefix_length = 0
    keeps_all_columns = False  # set for the rows that `task.metrics` scores, whose functions may take any column

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        self.task = cast(Section, config.task)
        self.tokenizer = tokenizer
        self.model = config.model
        self.seq2seq = is_seq2seq(config.model_keys)
        self.traits = config.traits
        self._privacy_unit = config.privacy.unit if config.privacy else None
        self._config = config  # for the chat template. Other keys must become attributes here, which caches go by

    @property
    def reads_all_columns(self) -> bool:
        """Return whether rows have all their columns, and not only those that the task names."""
        return bool(self.task.reads_all_columns or self.task.optional_columns)

    def read(self, files: list[File], warn: Callable[[str], None], held_out: bool = False) -> Iterator[Row]:
        """Yield the rows of some files.

        Raises:
            DataError: They cannot be read, or no training row has a column that the prompt asks for.
        """
        task = self._config.task if self.task.classifies else self.task  # the split decides the few-shot examples
        rows = rows_of_side(self._rows(files, warn, held_out), task, held_out, warn)
        names = sorted(columns(self._prompt_template) - getattr(self.task, "given", set()))
        return counting_blank(rows, names, warn, keeps_empty_rows(self.task)) if names else rows

    def _rows(self, files: list[File], warn: Callable[[str], None], held_out: bool) -> Iterator[Row]:
        needed = self.task.columns
        if self._privacy_unit and not held_out:
            needed = {self._privacy_unit: "value", **needed}
        optional = sorted(self.task.optional_columns)
        unseen = set(optional) - {"input"}  # Alpaca's files leave it out where they have no use for it
        # A user's encoder that asks for all columns may use any.
        may_use_any = self.reads_all_columns and not type(self).__module__.startswith("zoray.")
        units = [self._privacy_unit] if self._privacy_unit else []
        unused = UnusedColumns(self.task, [*needed, *optional, *units])
        warn_of_class_numbers(self.task, files, warn)
        warn_of_labels(self.task, files, warn)
        rows = read_rows(
            files,
            needed,
            self.reads_all_columns or self.keeps_all_columns,
            warn=refusing_doubts(self._config, warn),
            keep_empty=keeps_empty_rows(self.task),
            see=None if may_use_any else unused.see,
        )
        try:
            for cells, place in naming_keys(rows, self.task):
                for wanted in optional:
                    name = wanted if wanted in cells else find_column(list(cells), wanted)
                    if name is not None:
                        cells[wanted] = cells[name]
                        unseen.discard(wanted)
                yield cells, place
        except GeneratorExit:  # the caller has read enough
            unused.report(files, warn)
            raise
        unused.report(files, warn)
        if unseen and not held_out:
            what = f"There is no column {min(unseen)!r} in any row."
            raise DataError(what, where=files[0].path, advice="Correct its name in task.prompt.")

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Return the examples of some rows. `cut` is [1] where text did not fit into max_length."""
        raise NotImplementedError

    def finish(self, examples: Iterable[Example]) -> Iterable[Example]:
        """Make a last pass over the examples of all rows in their order, such as packing."""
        return examples

    @cached_property
    def template(self) -> ChatTemplate:
        """Return the run's chat template, or raise ModelError if it has none."""
        return template_of(self._config, self.tokenizer)

    @property
    def has_template(self) -> bool:
        """Return whether chats go through a template."""
        return bool(own_template(self._config) or self.tokenizer.chat_template) and not self.seq2seq

    def text(self, prompt: str, cells: Cells, place: str) -> str:
        """Return a prompt's text for a row."""
        text = render(prompt, cells, place)
        for name in columns(prompt):
            cell = cells.get(name)
            if isinstance(cell, str) and is_chat(cell) and cell in text:
                what = f"The column {name!r} has a list of messages, {excerpt(cell)}, and this prompt needs a text."
                advice = f"Let task.prompt be '{{{name}}}' alone, with task.kind causal_lm, multiple_choice or reward."
                raise DataError(what, where=place, advice=advice)
        return text

    def prompt(self, cells: Cells, place: str) -> Any:
        """Return a row's prompt: its messages, if the prompt is nothing but their column, or else its text."""
        expression = sole_expression(self._prompt_template)
        if expression is not None:
            if expression.endswith("[:-1]") and (messages := self._unanswered(expression, cells, place)):
                return messages
            value = cells.get(expression) if expression in cells else evaluate(expression, cells, place)
            if is_chat(value) and (expression in cells or not isinstance(value, str)):
                return parsed_chat(value, place)
        return self.text(self._prompt_template, cells, place)

    def _unanswered(self, expression: str, cells: Cells, place: str) -> list[Any] | None:
        """Return the chat of `messages[:-1]`. One that ends with a question has no answer to lose, and stays whole."""
        cell = cells.get(expression.removesuffix("[:-1]"))
        messages = parsed_chat(cell, place) if is_chat(cell) else None
        if not isinstance(messages, list):
            return None
        return messages[:-1] if is_of_assistant(messages[-1]) else messages

    @property
    def _prompt_template(self) -> str:
        """Return `task.prompt`, or an empty text if the task has none."""
        return getattr(self.task, "prompt", None) or ""

    def other_cells(self, cells: Cells) -> Cells:
        """Return the cells that the task does not name. A chat finds its system prompt and its tools there."""
        named = {name.lower() for name in (*self.task.columns, *self.task.optional_columns)}
        named |= {name.lower() for name in cells if name.lower() in SYSTEM_COLUMNS and self._repeats(cells, name)}
        return {name: cell for name, cell in cells.items() if name.lower() not in named}

    def _repeats(self, cells: Cells, name: str) -> bool:
        """Return whether a column of the prompt begins with the lines of the system prompt in another column."""
        system = cells[name]
        if not isinstance(system, str) or not system.strip():
            return False
        texts = [cells.get(column) for column in columns(self._prompt_template)]
        return any(isinstance(text, str) and text.lstrip().startswith(f"{system.strip()}\n") for text in texts)

    def last_turn(self, chat: Chat) -> str:
        """Return what a model generates for a chat's last message. Raises ModelError if the run has no template."""
        return self.template.last_turn(chat)

    @cached_property
    def turn_frame(self) -> str:
        """Return the pattern of what only frames the answer in a turn of the run's chats."""
        try:
            return frame_of(self.last_turn)
        except (DataError, ModelError):  # the rows report it
            return ALL_SPACE

    def is_formatted(self, text: str) -> bool:
        """Return whether a text has been through the run's chat template already."""
        return self.has_template and self.template.has_formatted(text)

    def _is_continued(self, text: str) -> bool:
        """Return whether the answer follows a prompt directly: TRL's column `prompt`, or a cell that is formatted."""
        column = None if Trait.SPACED_ANSWERS in self.traits else sole_expression(self._prompt_template)
        return column is not None and (column.lower() == "prompt" or self.is_formatted(text))

    def without_template(self, chat: Chat, required: bool) -> Pair | None:
        """Return the prompt and completion of a chat as plain texts, or None if the chat goes through the template.

        Args:
            required: Whether the row has messages, which a decoder takes only with a template.
        """
        if formatted := self._as_formatted(chat):
            return formatted
        if self.has_template or (required and not self.seq2seq):
            return None
        texts = plain_texts(chat)
        if texts is None and self.seq2seq:
            raise self.needs_pairs(chat.place)
        return None if texts is None else (*texts, chat.place)

    def _as_formatted(self, chat: Chat) -> Pair | None:
        """Return the texts of a chat whose one question has been through the template already, or else None.

        Raises:
            DataError: The chat has more, which would need the template.
        """
        messages = chat.messages
        question = next((message["content"] for message in messages if message["role"] == "user"), "")
        if not self.is_formatted(question):
            return None
        texts = plain_texts(replace(chat, options={}))  # the template's variables have had their effect
        has_system_prompt = messages[0]["content"].strip() in question  # or the question is the first message
        if texts is None or not has_system_prompt or chat.options.keys() & {"tools", "documents"}:
            what = (
                f"The prompt {excerpt(question)} has been through the chat template already, and the row has further "
                "messages, a system prompt or tools that would need the template."
            )
            advice = (
                "Give the prompt without the template's markers. Or give prompt and answer as texts, and set "
                "task.chat: false to read nothing else."
            )
            raise DataError(what, where=chat.place, advice=advice)
        return Verbatim(question, texts[1], chat.place)

    def needs_pairs(self, place: str) -> DataError:
        """Return the error for a row that an encoder-decoder model cannot learn from."""
        what = f"{self.model} is an encoder-decoder model, which needs one source and one target in each row."
        return DataError(what, where=place, advice="Name them in task.prompt and task.text_column.")

    def encode_pairs(self, pairs: Sequence[Pair], reserved: int = 0, whole_words: bool = False) -> list[Example]:
        """Return the examples of prompts with their answers; see `encode_answers`."""
        if not pairs:
            return []
        length = self.task.max_length
        whole = tokens.max_characters(length)
        clipped_pairs = [
            (prompt, answer, place)
            if len(prompt) + len(answer) <= whole
            else (tokens.clipped_prompt(prompt, length), tokens.clipped(answer, length), place)
            for prompt, answer, place in pairs
        ]
        if self.seq2seq:
            prompts, answers, places = map(list, zip(*clipped_pairs, strict=True))
            sources = tokens.without_frame(self.tokenizer, prompts)
            targets = tokens.without_frame(self.tokenizer, answers, "text_target")
            examples = tokens.encode_pairs(self.tokenizer, list(zip(sources, targets, places, strict=True)), length)
        else:
            with_spaces = [
                (prompt, answer if isinstance(pair, Verbatim) else tokens.join(prompt, answer)[len(prompt) :], place)
                for pair, (prompt, answer, place) in zip(pairs, clipped_pairs, strict=True)
            ]
            examples = tokens.encode_answers(
                self.tokenizer,
                with_spaces,
                self._cut_length,
                reserved,
                self.prefix_length,
                whole_words=whole_words,
                one_bos=Trait.DOUBLE_BOS not in self.traits,
                as_generated=divides_at_prompt(self._config),
            )
        return [
            example if kept == pair else {**example, "cut": [1]}
            for example, kept, pair in zip(examples, clipped_pairs, pairs, strict=True)
        ]

    def encode_mixed(
        self, items: Sequence[Pair | Chat], reserved: int = 0, whole_words: bool = False
    ) -> list[list[Example]]:
        """Return the examples of each pair or chat. A chat may have several (`ChatTemplate.render`)."""
        chat_texts = []
        pairs = []
        text_counts = []  # 0 for a pair
        for item in items:
            if isinstance(item, Chat):
                rendered = self.template.render(item)
                chat_texts += [(text, item.place) for text in rendered]
                text_counts.append(len(rendered))
            else:
                pairs.append(item)
                text_counts.append(0)
        # Each kind is tokenized in one call, and the examples are put back in the order of the items.
        of_chats = iter(self._encode_chats(chat_texts))
        of_pairs = iter(self.encode_pairs(pairs, reserved, whole_words))
        return [list(islice(of_chats, count)) if count else [next(of_pairs)] for count in text_counts]

    def _encode_chats(self, texts: Sequence[tuple[Rendered, str]]) -> list[Example]:
        if not texts:
            return []
        examples = tokens.ChatTokenizer(self.tokenizer).examples(texts, self.task.max_length)
        bos = self.tokenizer.bos_token_id
        length = self._cut_length
        return [
            {**tokens.cut_to(example, place, bos, length), VARIABLES: tuple(rendered.variables.encode())}
            for example, (rendered, place) in zip(examples, texts, strict=True)
        ]

    @property
    def _cut_length(self) -> int:
        """Return the number of tokens to which each pair or chat is cut by itself."""
        return self.task.max_length


def with_end(pair: Pair, eos: str) -> Pair:
    """Return a pair whose answer ends with the EOS token. One that spells it out gets no second one."""
    prompt, answer, place = pair
    if answer.rstrip().endswith(eos):
        return pair
    return Verbatim(prompt, answer + eos, place) if isinstance(pair, Verbatim) else (prompt, answer + eos, place)
