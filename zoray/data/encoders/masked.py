"""`kind: classification` with a prompt, for a masked language model: the label word stands in the mask's place."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import batched, takewhile
from typing import TYPE_CHECKING

from zoray.data import DataConfig
from zoray.data.encoders.base import Encoder
from zoray.data.encoders.choices import around_mask, prompt_with_examples
from zoray.data.encoders.refusals import setting
from zoray.data.labels import number_of_label
from zoray.data.source import Row
from zoray.data.tokens import CHUNK, LEAD, Example, clipped, clipped_prompt, require_unicode, token_ids
from zoray.errors import ConfigError, ModelError
from zoray.schema.prompt import ENVIRONMENT, MASK
from zoray.schema.tasks.supervised import LabelWordsTask
from zoray.system.files import File

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class MaskedEncoder(Encoder[LabelWordsTask]):
    """An example has the columns of `ChoicesEncoder`'s. Its `tokens` are the prompt, whose mask is at `start`.

    Attributes:
        words: The token of each label word.

    Raises:
        ConfigError: A label word is not one token of its own, or `task.max_length` leaves no room for a text.
        ModelError: The tokenizer has no mask token.
    """

    masked = True

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        if tokenizer.mask_token_id is None:
            what = f"The tokenizer of {config.model} has no mask token."
            raise ModelError(what, where="model", advice="Leave out task.prompt and task.label_words to train a head.")
        prompt = prompt_with_examples(config, tokenizer)
        (prefix,) = token_ids(tokenizer, [prompt.removesuffix(self.task.prompt)])
        self.prefix_length = len(prefix)
        self._spaced_prompt = setting("prompt", MASK.sub(r" \g<0>", self.task.prompt))
        self.task = self.task.model_copy(update={"prompt": prompt})
        try:
            self.words = self._word_tokens(" " if _begins_word(prompt) else "")
        except ConfigError as error:
            if self._spaced_words():
                error.where = "task.prompt"
                error.advice = f"Each word is one token with a space before the mask: write {self._spaced_prompt}."
            raise

        is_added = tokenizer("a", return_special_tokens_mask=True)["special_tokens_mask"]
        self._added_first: int = sum(takewhile(bool, is_added))
        self._kept_last: int = sum(takewhile(bool, reversed(is_added)))
        if self._room < 1:
            what = f"{self.task.max_length} tokens leave no room for a text beside the mask and the special tokens."
            raise ConfigError(what, where="task.max_length", advice="Raise it.")

    @property
    def _kept_first(self) -> int:
        return self._added_first + self.prefix_length

    @property
    def _room(self) -> int:
        return self.task.max_length - self._kept_first - self._kept_last - 1

    def read(self, files: list[File], warn: Callable[[str], None], held_out: bool = False) -> Iterator[Row]:
        """Yield the rows, and warn if the label words lack the space that a text would have before them."""
        follows_word = re.search(r"[\w.,:;?!}]\Z", MASK.split(self.task.prompt)[0], re.ASCII)
        if follows_word and not held_out and self._spaced_words() not in (None, self.words):
            warn(
                "the mask follows no space, so the label words are read without one. MeZO and LM-BFF read them with "
                f"a space; for that, write {self._spaced_prompt}."
            )
        return super().read(files, warn, held_out)

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        for chunk in batched(rows, CHUNK):
            for prompt, (cells, place) in zip(self.prompts(chunk), chunk, strict=True):
                right = number_of_label(self.task, cells, place)
                correct = [int(number == right) for number in range(len(self.words))]
                yield {
                    "tokens": prompt["tokens"],
                    "length": [len(prompt["tokens"]) * flag for flag in correct],
                    "start": [*prompt["start"]] * len(self.words),
                    "correct": correct,
                    "words": self.words,
                    "cut": prompt["cut"],
                }

    def prompts(self, rows: Sequence[Row]) -> Iterator[Example]:
        """Yield the `tokens` of each row's prompt, the mask's position as `start`, and whether the text was `cut`.

        Raises:
            DataError: A row does not fit the prompt.
        """
        sides = [self._sides(row) for row in rows]
        texts = [f"{before}{self.tokenizer.mask_token}{after}" for before, after in sides]
        for (before, _), tokens in zip(sides, token_ids(self.tokenizer, texts, special=True), strict=True):
            yield self._cut(tokens, self._position(tokens, before))

    def _sides(self, row: Row) -> tuple[str, str]:
        """Return a row's text before and after the mask, without what lies far beyond `max_length`."""
        cells, place = row
        before, after = around_mask(self, self.task.prompt, cells, place)
        # White space belongs to the label word. The mask token of RoBERTa swallows it anyway.
        before = clipped_prompt(before.rstrip(), self.task.max_length)
        after = clipped(after, self.task.max_length)
        require_unicode(before + after, place)
        return before, after

    def _position(self, tokens: list[int], before: str) -> int:
        """Return where the prompt's own mask is. A cell may spell out others, which get no label."""
        mask = self.tokenizer.mask_token_id
        positions = [position for position, token in enumerate(tokens) if token == mask]
        earlier = token_ids(self.tokenizer, [before])[0].count(mask) if len(positions) > 1 else 0
        if earlier >= len(positions):
            what = f"The tokenizer of {self.model} does not read {self.tokenizer.mask_token} as its mask token."
            raise ModelError(what, where="model", advice="Add it to the tokenizer's special tokens.")
        return positions[earlier]

    def _cut(self, tokens: list[int], position: int) -> Example:
        """Keep the text that is nearest to the mask. Each side gets half of the room, and what the other leaves."""
        if len(tokens) <= self.task.max_length:
            return {"tokens": tokens, "start": [position], "cut": [0]}
        end = len(tokens) - self._kept_last
        first = min(self._kept_first, position)
        before = min(position - first, max(self._room // 2, self._room - (end - position - 1)))
        after = min(end - position - 1, self._room - before)
        kept = tokens[:first] + tokens[position - before : position + 1 + after] + tokens[end:]
        return {"tokens": kept, "start": [first + before], "cut": [1]}

    def _spaced_words(self) -> list[int] | None:
        """Return the token of each label word after a space, if each is one."""
        with suppress(ConfigError):
            return self._word_tokens(" ")
        return None

    def _word_tokens(self, space: str) -> list[int]:
        """Return the token of each label word, as it is spelled after `space`."""
        words = list(self.task.label_words.values())
        lead, *rows = token_ids(self.tokenizer, [LEAD, *(f"{LEAD}{space}{word.strip()}" for word in words)])
        word_of: dict[int, str] = {}
        for word, row in zip(words, rows, strict=True):
            tokens = row[len(lead) :] if row[: len(lead)] == lead else [self.tokenizer.unk_token_id]
            if self.tokenizer.unk_token_id in tokens:
                what = f"The label word {word!r} is not in the vocabulary of {self.model}."
            elif len(tokens) != 1:
                parts = self.tokenizer.convert_ids_to_tokens(tokens)
                what = f"A mask stands for one token, and the label word {word!r} has {len(tokens)}: {parts}."
            elif tokens[0] in word_of:
                what = f"The label words {word_of[tokens[0]]!r} and {word!r} are the same token."
            else:
                word_of[tokens[0]] = word
                continue
            raise ConfigError(what, where="task.label_words", advice="Choose short, common words that differ.")
        return list(word_of)


def _begins_word(prompt: str) -> bool:
    """Return whether a prompt's mask comes first or after white space. Tags such as `{% endif %}` do not count."""
    parts = ENVIRONMENT.lex(MASK.split(prompt)[0])
    printed = "".join(text for _, kind, text in parts if kind in ("data", "variable_begin"))
    return not printed[-1:].strip()
