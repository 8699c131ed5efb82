"""`kind: reward`: prompts, and the columns that the reward function gets."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import batched
from typing import Any, NamedTuple

from zoray.data.chat.messages import SYSTEM_COLUMNS, Chat, prompt_chat
from zoray.data.chat.parser import CHANNEL, ReplyParser
from zoray.data.chat.renderer import Renderer, TemplateSource
from zoray.data.encoders.base import Encoder
from zoray.data.encoders.formatted import checking_first, of_prompt
from zoray.data.encoders.unread import Note, notes_of_chat, notes_of_prompt, noting
from zoray.data.prompting import VARIABLES, own_template, template_text
from zoray.data.source import Cells, Row
from zoray.data.tokens import CHUNK, Example, clipped, prompt_ids, require_unicode, token_ids
from zoray.errors import DataError
from zoray.schema.section import listed
from zoray.schema.tasks.reward import RewardTask
from zoray.system.files import File

_SWITCH = "enable_thinking"

_THOUGHT_TOKENS = 512
"""Number of tokens that few thoughts stay below."""


class PromptTooLong(DataError):
    """A prompt leaves no room for its completion. It is not cut, because the reward would be for another question."""


class _Prompt(NamedTuple):
    """A row's prompt.

    Attributes:
        given: What the reward function gets: a text, or messages.
        text: What the model reads.
        variables: JSON of the template's variables. Empty for plain text.
        is_rendered: Whether the template has made the text here, with all special tokens.
        chat: What the template has made it of.
    """

    given: Any
    text: str
    variables: str = ""
    is_rendered: bool = False
    chat: Chat | None = None


class RewardEncoder(Encoder[RewardTask]):
    """An example is a prompt. `references` is JSON in UTF-8: the prompt, as a text or messages, and the row's cells.

    The prompt of an episode is rendered when it begins, with the tools and with what the environment adds. Its example
    has `chats` for that: the JSON of a text, or of messages and the template's variables.
    """

    def read(self, files: list[File], warn: Callable[[str], None], held_out: bool = False) -> Iterator[Row]:
        """Yield the rows, and warn of prompts that have their answer, and of thoughts that will cost the reward."""
        template = template_text(self._config, self.tokenizer)

        def notes(cells: Cells, place: str) -> Iterator[Note]:
            prompt = self.prompt(cells, place)
            yield from notes_of_chat(prompt, template, place, is_answer=False)
            yield from notes_of_prompt(prompt, None, place)

        rows = noting(super().read(files, warn, held_out), notes, warn)
        rows = checking_first(rows, lambda cells, place: of_prompt(self, self.prompt(cells, place)), warn)
        for number, row in enumerate(rows):
            if not (number or held_out):
                with suppress(DataError):  # `encode` reports it
                    self._warn_of_thoughts(row, warn)
            yield row

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Yield the prompts as tokens, and what the reward function is given."""
        length = self.task.max_length
        room = length - self.task.max_new_tokens
        for chunk in batched(rows, CHUNK):
            prompts = [self._prompt(*row) for row in chunk]
            rendered = [clipped(prompt.text, length) for prompt in prompts if prompt.is_rendered]
            plain = [clipped(prompt.text, length) for prompt in prompts if not prompt.is_rendered]
            of_rendered = iter(token_ids(self.tokenizer, rendered))
            of_plain = iter(prompt_ids(self.tokenizer, plain))
            for prompt, (cells, place) in zip(prompts, chunk, strict=True):
                ids = next(of_rendered if prompt.is_rendered else of_plain)
                if not ids and self.task.environment:
                    ids = [0]  # a placeholder: the episode's prompt is what `reset` returns
                is_whole = clipped(prompt.text, length) == prompt.text
                if not 1 <= len(ids) <= room or not is_whole:
                    count = len(ids) if is_whole else f"more than {len(ids)}"
                    what = f"The prompt {prompt.text!r:.60} has {count} tokens, and there is room for 1 to {room}."
                    advice = "Raise task.max_length, lower task.max_new_tokens" if ids else "Fill it in"
                    error = PromptTooLong if ids else DataError
                    raise error(what, where=place, advice=f"{advice}, or remove the row.")
                example: Example = {
                    "tokens": ids,
                    "start": [len(ids) - 1],
                    "cut": [0],
                    "references": _as_json([prompt.given, cells]),
                    VARIABLES: tuple(prompt.variables.encode()),
                }
                yield {**example, "chats": _opening(prompt, place)} if self.task.has_turns else example

    def _prompt(self, cells: Cells, place: str) -> _Prompt:
        prompt = self.prompt(cells, place)
        others = self.other_cells(cells)
        is_text = isinstance(prompt, str)
        if not is_text:
            chat = prompt_chat(prompt, others, place)
        elif self.task.chat:
            # The other columns of a plain prompt are the reward function's.
            others = {name: cell for name, cell in others.items() if name.lower() in SYSTEM_COLUMNS}
            chat = prompt_chat([{"role": "user", "content": prompt}], others, place)
        else:
            return _Prompt(prompt, prompt)
        given = prompt if is_text else chat.messages
        if formatted := self._as_formatted(chat):
            require_unicode(formatted[0], place)
            return _Prompt(given, formatted[0], "{}")  # it counts as a chat, so the template's stop tokens apply
        if is_text and not self.has_template and (pair := self.without_template(chat, required=False)):
            return _Prompt(given, pair[0])
        # The switch is set, and not left out, so that the ledger has it for `zoray serve` and for exports.
        if self._needs_switch:
            chat = replace(chat, options={_SWITCH: True} | chat.options)
        text = self.template.prompt(chat)
        require_unicode(text, place)
        return _Prompt(given, text, self.template.variables(chat), is_rendered=True, chat=chat)

    @cached_property
    def _needs_switch(self) -> bool:
        given = self.task.chat_template_kwargs or {}
        if _SWITCH in given or not self.has_template:
            return False
        source = TemplateSource(self.tokenizer, own_template(self._config))
        place = "task.chat_template_kwargs"
        variants = (given, source.options(given, False, place))
        question = [{"role": "user", "content": "a"}]
        renderers = (Renderer(source, options, place) for options in variants)
        unset, off = (renderer.text_if_valid(question, add_generation_prompt=True) for renderer in renderers)
        return unset != off

    def thinks(self, chat: Chat) -> bool:
        """Return whether the model thinks before it answers a chat."""
        if self._needs_switch:
            chat = replace(chat, options={_SWITCH: True} | chat.options)
        source = template_text(self._config, self.tokenizer)
        is_opened = bool(ReplyParser(self.tokenizer, source).opened_by(self.template.prompt(chat)))
        return is_opened or CHANNEL in source or self._has_switch(chat)

    def _has_switch(self, chat: Chat) -> bool:
        """Return whether the chat's prompt is another with thinking turned off."""
        off = replace(chat, options=chat.options | {_SWITCH: False})
        return self.template.prompt(off) != self.template.prompt(chat)

    def _warn_of_thoughts(self, row: Row, warn: Callable[[str], None]) -> None:
        if "zoray.rewards:pattern" in listed(self.task.reward) and "think>" in str(row[0].get("pattern")):
            warn(
                "The column `pattern` has the tags of a thought, and new runs match it against the answer after the "
                "thought. To reward the tags, write a function that takes `completions`."
            )
        tokens = self.task.max_new_tokens
        if tokens < _THOUGHT_TOKENS and (chat := self._prompt(*row).chat) and self.thinks(chat):
            remedy = f", or set task.chat_template_kwargs to {{{_SWITCH}: false}}" if self._has_switch(chat) else ""
            warn(
                f"The model thinks before it answers, and few thoughts end within task.max_new_tokens, {tokens}. One "
                f"that does not leaves no answer. Raise that key and task.max_length by 1,000 or more{remedy}."
            )


def _opening(prompt: _Prompt, place: str) -> list[int]:
    if prompt.chat is not None:
        return _as_json({"messages": prompt.chat.messages, "options": prompt.chat.options})
    if prompt.variables:
        what = f"The prompt {prompt.text!r:.60} has been through the chat template, so no turn can be added to it."
        raise DataError(what, where=place, advice="Give the user's text alone, or messages.")
    return _as_json(prompt.text)


def _as_json(value: Any) -> list[int]:
    return list(json.dumps(value, ensure_ascii=False, default=str).encode(errors="replace"))
