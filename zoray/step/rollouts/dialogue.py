"""The tokens of what a model reads in an episode: its prompt with the tools, and the replies to its turns.

Tools and environments may return anything, such as a web page. So a special token in their text stays text, and cannot
close a message or begin one of another role.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, NamedTuple

from zoray.data import DataConfig
from zoray.data.chat.calls import CallParser
from zoray.data.chat.completion import any_of
from zoray.data.chat.messages import Chat
from zoray.data.chat.parser import ReplyParser
from zoray.data.chat.renderer import OTHER_TEMPLATE, Renderer, TemplateSource
from zoray.data.chat.replies import between_turns
from zoray.data.chat.turns import Message, Turn
from zoray.data.encoders.base import Encoder
from zoray.data.prompting import own_template
from zoray.data.tokens import clipped, prompt_ids, token_ids
from zoray.errors import ConfigError
from zoray.generation.completion import Completion
from zoray.model.forward.batch import Batch
from zoray.schema.tasks.reward import RewardTask

CUT = "\n[cut]"
"""What ends a reply that was too long."""

_BREAK = "zqbreakqz"
"""Marker within a special token. The texts before and after it are tokenized apart. No template escapes letters."""

_PLACE = "task.chat_template"


class Replies(NamedTuple):
    """What follows a turn, up to the first token of the next one.

    Attributes:
        messages: The replies, as the model reads them.
        cut: Number of those that were too long.
        limit: The key of the task that these were cut to.
    """

    tokens: list[int]
    messages: list[Message]
    cut: int
    limit: str


class Dialogues:
    """Makes the dialogue of each row of a batch.

    Attributes:
        schemas: The tools, as the chat template takes them.
        has_calls: Whether the chat template writes calls.

    Raises:
        ConfigError: A tool has no schema, or the model has no way to call it.
    """

    def __init__(self, config: DataConfig, encoder: Encoder[RewardTask]) -> None:
        self.task = encoder.task
        self.tokenizer = encoder.tokenizer
        self.schemas = self.task.toolbox.schemas()
        self._encoder = encoder
        self._source = TemplateSource(self.tokenizer, own_template(config)) if encoder.has_template else None
        # Tags such as Qwen's </tool_response> are tokens of their own, without being marked as special.
        template = self._source.text if self._source else ""
        added = self.tokenizer.added_tokens_decoder.values()
        special = [token.content for token in added if token.special or token.content in template]
        beginnings = any_of(token for token in special if len(token.strip()) > 1).pattern
        self._special = re.compile(f"(?={beginnings}).", re.DOTALL)
        self._names = [schema["function"]["name"] for schema in self.schemas]
        self._needs_description = bool(self.schemas and self._source) and not self._shows_tools()
        self.has_calls = not self._needs_description or "tool_calls" in template
        self.parse = self._parser() if self.schemas else None
        if self._source and self.task.chat and self.task.toolbox.has_step:
            between_turns(self.renderer({}), self.stops, [{"role": "user", "content": "a"}])

    def __call__(self, batch: Batch) -> list[Dialogue]:
        """Return the dialogues. The rows of one prompt share theirs."""
        rows = [bytes(row[row != 0].tolist()) for row in batch["chats"].cpu()]
        dialogues = {row: self._dialogue(json.loads(row)) for row in set(rows)}
        return [dialogues[row] for row in rows]

    @cached_property
    def stops(self) -> dict[str, int]:
        """Return the ids of the chat template's stop tokens, by their text."""
        added = self.tokenizer.added_tokens_decoder
        return {added[number].content: number for number in self._encoder.template.stop_tokens}

    def prompt_text(self, chat: Chat) -> str:
        """Return the text after which the model generates its first turn."""
        return self._encoder.template.prompt(chat)

    def renderer(self, options: dict[str, Any]) -> Renderer:
        """Return the renderer of a chat with these variables of its own."""
        assert self._source is not None
        variables = (self.task.chat_template_kwargs or {}) | options
        return Renderer(self._source, self._source.options(variables, False, _PLACE), _PLACE)

    def as_text(self, text: str) -> str:
        """Return a text whose special tokens `tokens` will spell out."""
        return self._special.sub(rf"\g<0>{_BREAK}", text)

    def shortened(self, text: str, limit: int) -> str:
        """Return a text, or its first `limit` tokens and `CUT`."""
        start = clipped(text, limit + 1)
        tokens = self.tokens(self.as_text(start), "\n")
        if len(tokens) <= limit and start == text:
            return text
        kept = self.tokenizer.decode(tokens[:limit], clean_up_tokenization_spaces=False)
        return str(kept).rstrip("\ufffd") + CUT

    def tokens(self, text: str, after: str) -> list[int]:
        """Return the tokens of a text that follows another. At the very beginning, SentencePiece would add a space."""
        tokens = []
        for number, piece in enumerate(text.split(_BREAK)):
            before = "\n" if number else after
            known, both, alone = token_ids(self.tokenizer, [before, before + piece, piece])
            tokens += both[len(known) :] if both[: len(known)] == known else alone
        return tokens

    def _dialogue(self, prompt: Any) -> Dialogue:
        if isinstance(prompt, str) and self.schemas:
            what = "Tools need the chat template, and the prompts are texts that do not go through it."
            raise ConfigError(what, where="task.chat", advice="leave that key out")
        if isinstance(prompt, str):
            return Dialogue(self, prompt)
        if self._needs_description and not self._are_described(prompt["messages"]):
            raise self._without_tools()
        options = prompt["options"] | ({"tools": self.schemas} if self.schemas and not self._needs_description else {})
        return _Chat(self, Chat(tuple(map(Turn, prompt["messages"])), "task.prompt", options))

    def _shows_tools(self) -> bool:
        """Return whether the chat template describes the tools to the model."""
        question: Message = {"role": "user", "content": "a"}
        renderers = (self.renderer(options) for options in ({"tools": self.schemas}, {}))
        prompt, without = (renderer.text_if_valid([question], add_generation_prompt=True) for renderer in renderers)
        return prompt not in ("", without)

    def _are_described(self, messages: Sequence[Message]) -> bool:
        """Return whether a chat's system prompt describes the tools, as those for DeepSeek and SmolLM2 must."""
        system = " ".join(message["content"] for message in messages if message["role"] == "system")
        has_names = all(re.search(rf"\b{re.escape(name)}\b", system) for name in self._names)
        return has_names and (self.has_calls or "<tool_call>" in system)

    def _without_tools(self) -> ConfigError:
        what = f"The model has no chat template that takes tools, and there are the tools {', '.join(self._names)}."
        advice = (
            "describe them and the format of their calls in each system prompt; or use an environment with no public "
            f"method but reset, step(text), get_reward; or {OTHER_TEMPLATE}"
        )
        return ConfigError(what, where=self.task.toolbox.key, advice=advice)

    def _parser(self) -> Callable[[str, str, str], Message]:
        if self._source is None:
            raise self._without_tools()
        renderer = self.renderer({"tools": self.schemas})
        between_turns(renderer, self.stops, [{"role": "tool", "name": self._names[0], "content": "a"}], self.has_calls)
        return CallParser(renderer, self.stops, self.schemas, self.task.response_template, self.has_calls)


class Dialogue:
    """Turns a row's messages into tokens, and its turns into messages. DataError: the chat template refuses them.

    This class is for a prompt without a chat template. Replies continue the text as they are.
    """

    def __init__(self, dialogues: Dialogues, text: str) -> None:
        self._dialogues = dialogues
        self._text = text
        self._prompts: dict[str, list[int]] = {}

    def prompt(self, observation: str) -> list[int]:
        """Return the tokens of the first prompt, with all of the environment's observation."""
        if observation not in self._prompts:
            dialogues = self._dialogues
            first, is_broken, rest = self._prompt_text(dialogues.as_text(observation)).partition(_BREAK)
            tokens = self._first_tokens(first) + (dialogues.tokens(rest, "\n") if is_broken else [])
            self._prompts[observation] = tokens
        return self._prompts[observation]

    def message(self, reader: ReplyParser, turn: Completion, before: Sequence[int], opened: str) -> Message:
        """Return the message of a turn, or raise ValueError if it has a malformed call."""
        return {"role": "assistant", "content": turn.text}

    def replies(self, turn: Completion, messages: Sequence[Message], room: int) -> Replies | None:
        """Return at most `room` tokens with the replies to a turn, or None if they cannot be cut to that."""
        dialogues = self._dialogues
        limit = dialogues.task.max_reply_tokens
        while limit > 0:
            kept = [{**message, "content": dialogues.shortened(message["content"], limit)} for message in messages]
            # A reply has the name that the model has called, and some templates write it.
            as_text = [{key: dialogues.as_text(text) for key, text in message.items()} for message in kept]
            tokens = self._between(turn, as_text)
            if len(tokens) <= room:
                cut = sum(new != old for new, old in zip(kept, messages, strict=True))
                key = "max_reply_tokens" if limit == dialogues.task.max_reply_tokens else "max_length"
                return Replies(tokens, kept, cut, key)
            longest = max(len(dialogues.tokens(message["content"], "\n")) for message in as_text)
            limit = min(limit, longest) - max(1, (len(tokens) - room) // len(messages))
        return None

    def _prompt_text(self, observation: str) -> str:
        return self._text + observation

    def _first_tokens(self, text: str) -> list[int]:
        return prompt_ids(self._dialogues.tokenizer, [text])[0]

    def _between(self, turn: Completion, messages: Sequence[Message]) -> list[int]:
        """Return the tokens between a turn and the next one."""
        return self._dialogues.tokens(messages[0]["content"], "\n")


class _Chat(Dialogue):
    """The dialogue of a prompt that goes through the chat template."""

    def __init__(self, dialogues: Dialogues, chat: Chat) -> None:
        super().__init__(dialogues, "")
        self._chat = chat
        self._renderer = dialogues.renderer(chat.options)

    def message(self, reader: ReplyParser, turn: Completion, before: Sequence[int], opened: str) -> Message:
        if (parse := self._dialogues.parse) is None:
            message = reader.message(turn.tokens, before)
            if message and not message.get("tool_calls"):  # without tools nothing is a call, and `step` gets the turn
                return message
            return super().message(reader, turn, before, opened)
        return parse(reader.text(turn.tokens), reader.text(before), opened)

    def _prompt_text(self, observation: str) -> str:
        *earlier, last = self._chat.turns
        extended = Turn({**last.message, "content": last.message["content"] + observation})
        return self._dialogues.prompt_text(replace(self._chat, turns=(*earlier, extended)))

    def _first_tokens(self, text: str) -> list[int]:
        return token_ids(self._dialogues.tokenizer, [text])[0]

    def _between(self, turn: Completion, messages: Sequence[Message]) -> list[int]:
        """Close the turn first, unless the model has done that."""
        stops = self._dialogues.stops
        stop, rest = between_turns(self._renderer, stops, messages, self._dialogues.has_calls)
        closing = [stops[stop]] if stop and turn.tokens[-1] not in stops.values() else []
        return closing + self._dialogues.tokens(rest, stop or "\n")
