"""`kind: reward`: prompts, and the columns that the reward function gets."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from zoray._core.data.chat.messages import SYSTEM_COLUMNS, Chat, prompt_chat
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.prompting import VARIABLES
from zoray._core.data.source import Cells, Row
from zoray._core.data.tokens import Example, chunks, clipped, prompt_ids, require_unicode, token_ids
from zoray._core.lookup.versions import versioned
from zoray._core.schema.tasks.reward import RewardTask
from zoray.errors import DataError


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

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Yield the prompts as tokens, and what the reward function is given."""
        length = self.task.max_length
        room = length - self.task.max_new_tokens
        for chunk in chunks(rows):
            prompts = [self._prompt(*row) for row in chunk]
            rendered = [clipped(prompt.text, length) for prompt in prompts if prompt.is_rendered]
            plain = [clipped(prompt.text, length) for prompt in prompts if not prompt.is_rendered]
            of_rendered = iter(token_ids(self.tokenizer, rendered))
            of_plain = iter(prompt_ids(self.tokenizer, plain))
            for prompt, (cells, place) in zip(prompts, chunk, strict=True):
                ids = next(of_rendered if prompt.is_rendered else of_plain)
                is_whole = clipped(prompt.text, length) == prompt.text
                if not 1 <= len(ids) <= room or not is_whole:
                    count = len(ids) if is_whole else f"more than {len(ids)}"
                    what = f"The prompt {prompt.text!r:.60} has {count} tokens, and there is room for 1 to {room}."
                    advice = "Raise task.max_length, lower task.max_new_tokens" if ids else "Fill it in"
                    raise DataError(what, where=place, advice=f"{advice}, or remove the row.")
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
            chat = self._chat_of_messages(prompt, others, place)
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
        text = self.template.prompt(chat)
        require_unicode(text, place)
        return _Prompt(given, text, self.template.variables(chat), is_rendered=True, chat=chat)

    @versioned("self.rules", rules_3="_texts:chat_of_messages")
    def _chat_of_messages(self, messages: Any, cells: Cells, place: str) -> Chat:
        """Return the chat of a prompt that is messages. `task.chat` is only about texts."""
        return prompt_chat(messages, cells, place)


def _opening(prompt: _Prompt, place: str) -> list[int]:
    if prompt.chat is not None:
        return _as_json({"messages": prompt.chat.messages, "options": prompt.chat.options})
    if prompt.variables:
        what = f"The prompt {prompt.text!r:.60} has been through the chat template, so no turn can be added to it."
        raise DataError(what, where=place, advice="Give the user's text alone, or messages.")
    return _as_json(prompt.text)


def _as_json(value: Any) -> list[int]:
    return list(json.dumps(value, ensure_ascii=False, default=str).encode(errors="replace"))
