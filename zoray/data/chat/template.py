"""A model's chat template: the texts that a chat is trained on, and the spans of them that the loss is on.

A chat is trained as it will be generated. Each trained turn is its generation prompt, then its completion up to a stop
token. Turns share a text as long as each prompt begins with the prompt and the completion before it.

That takes several renderings for each turn. So the result is kept for each shape of chat, as a skeleton with slots,
and most rows are rendered only once, to confirm it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, partial
from itertools import accumulate, chain, pairwise
from os.path import commonprefix
from typing import TYPE_CHECKING, Any, NamedTuple

from zoray.data.chat.calls import CallParser
from zoray.data.chat.checks import check_no_repr, check_prompt, check_turn, check_words, has_reply
from zoray.data.chat.completion import Stops, any_of, prompt_and_completion
from zoray.data.chat.messages import Chat
from zoray.data.chat.renderer import Renderer, TemplateSource
from zoray.data.chat.turns import TAGS, Message, Span, Turn, excerpt, thinking_turns
from zoray.errors import DataError, ModelError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


Shape = tuple[tuple[bool, tuple[tuple[str, str], ...]], ...]
"""What a template looks at in a chat, with slots for all other text: each turn's `trained` and message."""

_TEXT_KEYS = ("content", "reasoning_content")
_PLAIN_KEYS = {"role", *_TEXT_KEYS}

_SLOT = "\ue001{:06}\ue002"
"""The number of a text, between two private-use characters."""

_SLOT_PATTERN = re.compile("\ue001(\\d{6})\ue002")

_LITERAL = r"""["']([^"'\n]+)["']"""
_SEARCHED = re.compile(rf"{_LITERAL}\s+(?:not\s+)?in\s+(\S+)")
_COMPARED = re.compile(rf"(?:(?:with|split|partition|find|count|replace)\(|content\W{{0,3}}[=!]=)[\s(]*{_LITERAL}")

_KEPT_SHAPES = 1024

_REST = "zqrestqz"
"""Marker of the end of a content."""

_ROW_DATA = ("tools", "documents")

_CONTENT = "zqslotqz"
"""Content of the sample messages from which `Markers` learns."""

_THOUGHT = re.compile("|".join(map(re.escape, TAGS)))

_BEGINNING = 256
"""Number of characters that show how a text opens. Most texts need no further look."""


class Shapes:
    """Makes the shapes of chats for one template. Most rows of a file share a few.

    A shape keeps the white space around a text, which templates trim, and keywords: stop tokens, the tags of
    reasoning, and what the template's source looks for in a text, such as `/no_think`.
    """

    def __init__(self, source: str, stops: Iterable[str]) -> None:
        searched = _SEARCHED.findall(source)
        # `"name" in message` asks for a key.
        literals = [text for text, within in searched if "content" in within or not text.isidentifier()]
        literals += _COMPARED.findall(source)
        keywords = {part.strip() for literal in literals for part in literal.split("\\n")} - {""}
        pattern = any_of({*keywords, *stops, *TAGS, *TAGS.values()}).pattern
        self._keywords = re.compile(pattern, re.IGNORECASE if "lower" in source else 0)

    def of_chat(self, turns: Sequence[Turn]) -> tuple[Shape, list[str]] | None:
        """Return a chat's shape and the texts of its slots, or None if its messages have more than text."""
        texts: list[str] = []
        shape = []
        for turn in turns:
            message = turn.message
            if turn.excluded or not message.keys() <= _PLAIN_KEYS:
                return None
            items = [(key, self._slotted(message[key], texts)) for key in _TEXT_KEYS if key in message]
            shape.append((turn.trained, (("role", message["role"]), *items)))
        return tuple(shape), texts

    def of_message(self, message: Message) -> Hashable:
        """Return what decides which parts of any message a template writes, and where."""
        calls = len(message.get("tool_calls", ()))
        return message["role"], tuple(message), calls, self._slotted(message["content"], [])

    def _slotted(self, text: str, texts: list[str]) -> str:
        parts = self._keywords.split(text)
        for index in range(0, len(parts), 2):  # the others are keywords
            if words := parts[index].strip():
                parts[index] = parts[index].replace(words, _SLOT.format(len(texts)), 1)
                texts.append(words)
        return "".join(parts)


def as_format(text: str) -> str:
    """Return a string whose `format` fills the slots of a text."""
    return _SLOT_PATTERN.sub(r"{\1}", text.replace("{", "{{").replace("}", "}}"))


@dataclass(frozen=True, slots=True)
class Rendered:
    """The text of a chat.

    Attributes:
        text: The text, with all special tokens.
        spans: Its trained parts, in order.
        variables: JSON of the template's variables for its last prompt, without tools and documents.
    """

    text: str
    spans: tuple[Span, ...]
    variables: str = "{}"


class _Skeleton(NamedTuple):
    """The result for all chats of one shape, as format strings.

    Attributes:
        whole: The text that `renderer` must make of such a chat.
        texts: The untrained and trained parts of each text in turn, and its variables.
    """

    renderer: Renderer
    whole: str
    texts: list[tuple[list[str], str]]


class ChatTemplate:
    """Renders chats, and refuses those that cannot be trained as they will be generated.

    Args:
        model: Name of the model, for errors.
        source: A template to use in place of the tokenizer's.
        variables: The template's variables, unless a chat has its own.
        eos_tokens: Ids at which the model stops, besides the tokenizer's EOS token.

    Raises:
        ModelError: There is no chat template.
    """

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        model: str,
        source: str | None = None,
        variables: Mapping[str, Any] | None = None,
        eos_tokens: Sequence[int] = (),
    ) -> None:
        if not (source or tokenizer.chat_template):
            raise ModelError(
                f"The data are chats, and {model} has no chat template.",
                where="model",
                advice="Use an instruct model; or name a Jinja file or an instruct model in task.chat_template; or put "
                "the rows into words with task.prompt and task.text_column.",
            )
        self._source = TemplateSource(tokenizer, source)
        self._variables = dict(variables or {})
        self._eos_tokens = eos_tokens
        self._skeleton = lru_cache(maxsize=_KEPT_SHAPES)(self._make_skeleton)
        self._checked: set[Hashable] = set()

    @property
    def stop_tokens(self) -> list[int]:
        """Return the ids at which generation must stop. Every trained turn ends with one of them."""
        return list(self._stops.ids.values())

    @property
    def warnings(self) -> list[str]:
        """Return the sentences on where the template does not fit the model."""
        return list(self._stops.warnings())

    def variables(self, chat: Chat) -> str:
        """Return the JSON of the template's variables in `prompt`, without tools and documents."""
        return _as_json(self._renderer(chat))

    def prompt(self, chat: Chat) -> str:
        """Return the text after which the model generates its next message, or continues its last one.

        Raises:
            DataError: The template refuses the chat, or drops a part of it.
        """
        messages = chat.messages

        def checked_text(renderer: Renderer) -> str:
            if messages[-1]["role"] == "assistant":
                text = self._prefilled(renderer, messages)
            else:
                check_prompt(renderer, messages)
                text = renderer.text(messages, add_generation_prompt=True)
            check_no_repr(renderer, messages, text)
            return text

        return self._renderer(chat).in_any_style(messages, checked_text)

    def last_turn(self, chat: Chat) -> str:
        """Return what a model generates for a chat's last message, without the stop token."""
        messages = chat.messages
        _, text = self._renderer(chat).in_any_style(messages, lambda style: self._stops.generated(style, messages))
        return self._stops.pattern.split(text)[0]

    def call_parser(self, chat: Chat, response_template: Mapping[str, Any] | None) -> CallParser:
        """Return what parses the calls of a chat's tools. It raises a `ConfigError` if their format is unknown."""
        return CallParser(self._renderer(chat), self._stops.ids, chat.options["tools"], response_template)

    def render(self, chat: Chat) -> list[Rendered]:
        """Return the texts of a chat. Each trained turn is in one of them, from its prompt's end through a stop token.

        Raises:
            DataError: No turn is trained, or one cannot be trained as it will be generated.
        """
        if not any(turn.trained for turn in chat.turns):
            roles = [message["role"] for message in chat.messages]
            cause = "all of them are excluded" if "assistant" in roles else f"its roles are {excerpt(roles)}"
            what = f"The chat has no message of the assistant to learn: {cause}."
            raise DataError(what, where=chat.place, advice="Remove the row, or give it an answer that is trained.")
        return self._from_skeleton(chat) or self._render(chat)

    def in_one_mode(self, chats: list[Chat]) -> list[Chat]:
        """Turn thinking on for all choices of a row if one of them needs it, so that they have one prompt."""
        modes = {len(chat.turns) - 1 in thinking_turns(chat.turns, self._source.text) for chat in chats}
        if len(modes) == 1:
            return chats
        return [replace(chat, options=dict(self._renderer(chat, thinks=True).options)) for chat in chats]

    def has_formatted(self, text: str) -> bool:
        """Return whether a text is this template's output already."""
        return self._markers.are_in(text)

    @cached_property
    def _markers(self) -> Markers:
        return Markers(self._renderer(Chat((), "task.chat_template_kwargs")))

    @cached_property
    def _stops(self) -> Stops:
        return Stops(self._renderer(Chat((), "task.chat_template_kwargs")), self._eos_tokens)

    @cached_property
    def _shapes(self) -> Shapes:
        return Shapes(self._source.text, self._stops.ids)

    def _renderer(self, chat: Chat, thinks: bool = False) -> Renderer:
        options = self._source.options(self._variables | chat.options, thinks, chat.place)
        return Renderer(self._source, options, chat.place)

    def _prefilled(self, renderer: Renderer, messages: list[Message]) -> str:
        """Return the text that training has up to the end of the last message's content."""
        if "tool_calls" in messages[-1]:
            what = f"The prompt ends with the call {excerpt(messages[-1]['tool_calls'])}, which cannot be continued."
            raise DataError(what, where=renderer.place, advice="Add the tool's result.")
        check_turn(renderer, self._stops, messages, 0)
        continued = {**messages[-1], "content": messages[-1]["content"] + _REST}
        return "".join(self._stops.generated(renderer, [*messages[:-1], continued])).rpartition(_REST)[0]

    def _render(self, chat: Chat) -> list[Rendered]:
        return self._renderer(chat).in_any_style(chat.messages, partial(self._render_turns, chat))

    def _render_turns(self, chat: Chat, style: Renderer) -> list[Rendered]:
        messages = [self._without_stop(turn, number, chat.place) for number, turn in enumerate(chat.turns, start=1)]
        thinking = thinking_turns(chat.turns, self._source.text)
        texts: list[Rendered] = []
        done = 0
        for index, turn in enumerate(chat.turns):
            if not turn.trained:
                continue
            renderer = replace(style, options=self._renderer(chat, index in thinking).options)
            so_far = messages[: index + 1]
            prompt, completion = self._stops.generated(renderer, so_far)
            self._check(renderer, so_far, done, prompt, completion)
            spans = _spans(renderer, so_far, turn.excluded, prompt, completion)
            if texts and prompt.startswith(texts[-1].text):
                spans = texts.pop().spans + spans
            texts.append(Rendered(prompt + completion, spans, _as_json(renderer)))
            done = index + 1
        for rendered in texts:
            check_no_repr(renderer, messages, rendered.text)
        whole = renderer.text_if_valid(messages)
        if whole.startswith(texts[-1].text):
            texts[-1] = replace(texts[-1], text=whole)
        return texts

    def _without_stop(self, turn: Turn, number: int, place: str) -> Message:
        """Return a turn's message, without the stop token that a trained one may spell out at its end."""
        message = turn.message
        if not turn.trained:
            return message
        stop = self._stops.pattern.search(message["content"])
        if stop and not message["content"][stop.end() :].strip():
            message = {**message, "content": message["content"][: stop.start()]}
        if stop := self._stops.pattern.search(str(message)):
            what = f"Message {number} has {stop[0]} within its text, and generation stops at that token."
            raise DataError(what, where=place, advice="Remove the token from the message.")
        return message

    def _check(self, renderer: Renderer, messages: list[Message], done: int, prompt: str, completion: str) -> None:
        """Check a turn with markers, unless one of its shape has passed and its texts are where they belong."""
        shapes = map(self._shapes.of_message, (messages[0], *messages[max(0, done - 1) :]))
        sizes = [len(renderer.options.get(name) or ()) for name in _ROW_DATA]
        shape = (renderer.arguments_as_text, renderer.empty_content, _as_json(renderer), not done, *sizes, *shapes)
        is_whole = has_reply(completion, messages[-1])
        if shape in self._checked and is_whole and all(has_reply(prompt, message) for message in messages[done:-1]):
            return
        check_turn(renderer, self._stops, messages, done)
        if not is_whole:
            check_words(renderer, messages, completion)
        if len(self._checked) >= _KEPT_SHAPES:
            self._checked.clear()
        self._checked.add(shape)

    def _make_skeleton(self, shape: Shape) -> _Skeleton | None:
        chat = Chat(tuple(Turn(dict(items), trained) for trained, items in shape), "")
        renderer = self._renderer(chat, bool(thinking_turns(chat.turns, self._source.text)))
        try:
            whole = renderer.text(chat.messages)
            texts = self._render(chat)
        except DataError:
            return None  # the row itself gets the error, with its own text
        return _Skeleton(renderer, as_format(whole), [(_formats(rendered), rendered.variables) for rendered in texts])

    def _from_skeleton(self, chat: Chat) -> list[Rendered] | None:
        """Return the skeleton's texts with those of the chat in the slots, if one rendering confirms the skeleton."""
        slotted = None if chat.options else self._shapes.of_chat(chat.turns)
        if slotted is None:
            return None
        shape, fillings = slotted
        skeleton = self._skeleton(shape)
        if skeleton is None or skeleton.whole.format(*fillings) != skeleton.renderer.text_if_valid(chat.messages):
            return None
        texts = []
        for formats, variables in skeleton.texts:
            parts = [part.format(*fillings) for part in formats]
            ends = list(accumulate(map(len, parts)))
            texts.append(Rendered("".join(parts), tuple(zip(ends[:-1:2], ends[1::2], strict=True)), variables))
        return texts


def _as_json(renderer: Renderer) -> str:
    return json.dumps({name: value for name, value in renderer.options.items() if name not in _ROW_DATA}, default=str)


def _formats(rendered: Rendered) -> list[str]:
    boundaries = [0, *chain.from_iterable(rendered.spans), len(rendered.text)]
    return [as_format(rendered.text[start:end]) for start, end in pairwise(boundaries)]


def _spans(
    renderer: Renderer, messages: list[Message], excluded: Sequence[Span], prompt: str, completion: str
) -> tuple[Span, ...]:
    """Return the spans of the last message's completion, without the excluded ranges of its content."""
    start = len(prompt)
    text = prompt + completion
    spans = []
    if excluded:
        message = messages[-1]
        content = message["content"]
        words = content.strip()
        # A short content may occur in the template's own text too. A marker shows where it ends.
        marked = {**message, "content": content.replace(words, words + _REST, 1)}
        end = "".join(prompt_and_completion(renderer, [*messages[:-1], marked])).rfind(_REST)
        if end < 0 or not text.endswith(words, 0, end):
            fault = f"rewrites message {len(messages)}, {excerpt(content)}, so parts of it cannot be excluded"
            raise renderer.refusal(fault, "Train or exclude the whole message")
        offset = end - len(content.rstrip())
        for first, last in sorted(excluded):
            if first > 0 or message.keys() & {"reasoning_content", "tool_calls"}:
                spans.append((start, min(offset + first, end)))
            start = max(start, min(offset + last, end))
    spans.append((start, len(text)))
    return tuple((first, last) for first, last in spans if first < last)


class Markers:
    """Recognizes a template's output by what it writes around a user's message, apart from white space and BOS."""

    def __init__(self, renderer: Renderer) -> None:
        self._renderer = renderer
        self._bos = str(renderer.source.tokenizer.bos_token or "")
        before, closing = self._around("user")
        before_system = self._around("system", "user")[0]
        ending = self._around("user", "assistant")[-1]
        _, to_answer, to_question, _ = self._around("user", "assistant", "user")
        _, asking = self._around("user", add_generation_prompt=True)

        # The user's header is what follows the end of an answer, and what all messages of the user follow. Either may
        # have more: another end token than the last answer's, or that of a default system prompt.
        after_answer = to_question.removeprefix(commonprefix([to_question, ending]))  # noqa: RUF071 (no paths)
        before_all = commonprefix([before[::-1], to_question[::-1]])[::-1]  # noqa: RUF071 (no paths)
        headers = filter(None, map(self._squeezed, (after_answer, before_all)))
        self._header = min(headers, key=len, default=self._squeezed(before.rstrip().rpartition("\n")[2]))
        self._closing = self._squeezed(closing)
        # Whether a thought is opened or closed after the assistant's header depends on a switch.
        bridge = commonprefix([asking, to_answer]) or asking  # noqa: RUF071 (no paths)
        self._bridge = self._squeezed(_THOUGHT.split(bridge)[0])
        # Only the first word, because a date or a default system prompt may follow it.
        words = [text.replace(self._bos, "").split() for text in (before, before_system)]
        openings = {self._header, *(first[0] if first else "" for first in words)}
        if not self._header.startswith(("<", "[")):
            openings.discard("")  # a text may well quote a dialogue with `User:`
        self._openings = tuple(openings)

    def are_in(self, text: str) -> bool:
        """Return whether a text begins as a chat does, and has a whole message of the user."""
        if not self._header or not self._squeezed(text[:_BEGINNING]).startswith(self._openings):
            return False
        rest = self._squeezed(text).partition(self._header)[2]
        return bool((self._bridge and self._bridge in rest) or (self._closing and rest.endswith(self._closing)))

    def _around(self, *roles: str, **ending: bool) -> list[str]:
        """Return the texts before, between and after some messages. They are empty if the template refuses these."""
        try:
            text = self._renderer.text_if_valid([{"role": role, "content": _CONTENT} for role in roles], **ending)
        except ModelError:  # a row that needs the template reports it
            text = ""
        parts = text.split(_CONTENT)
        return parts if len(parts) == len(roles) + 1 else [""] * (len(roles) + 1)

    def _squeezed(self, text: str) -> str:
        return "".join(text.replace(self._bos, "").split())
