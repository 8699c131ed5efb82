"""Chat templates under `data_rules: 2`: the text of a chat, and the spans of it that the loss is on.

Templates are programs that may drop, move or rewrite what they are given. `_template_checks` finds what they drop, and
`_template_spans` where the assistant's turns end up. Both render a chat several times, so most chats take a fast path:
the result for their sequence of roles is cached as a skeleton, with a slot for each content.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import chain, product
from typing import TYPE_CHECKING, Any, TypeVar

from zoray._core.data import DataConfig
from zoray._core.data.chat.messages import Chat
from zoray._core.data.chat.template import Rendered
from zoray._core.data.chat.turns import Turn
from zoray.compat.rules_2._template_checks import check_turns
from zoray.compat.rules_2._template_renderer import Renderer, apply_template
from zoray.compat.rules_2._template_spans import SpecialTokens, trained_spans
from zoray.errors import ConfigError, DataError, ModelError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_SLOT = "\ue001{}\ue002"
"""Placeholder for the content of the message of that index, between two private-use characters."""

_SLOT_PATTERN = re.compile(_SLOT.format(r"(\d+)"))

_T = TypeVar("_T")


def template_of(config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> ChatTemplate:
    """Return the model's own template."""
    for key in ("chat_template", "chat_template_kwargs"):
        if getattr(config.task, key, None):
            what = f"Runs with data_rules: {config.data_rules} take no task.{key}."
            raise ConfigError(what, where=f"task.{key}", advice="Leave data_rules out.")
    return ChatTemplate(tokenizer, config.model)


def in_template(tokenizer: PreTrainedTokenizerBase, messages: list[Any], *, answered: bool = False) -> str:
    """Render messages in the model's chat template, unchecked.

    Unless they are `answered`, the generation prompt follows.
    """
    return apply_template(tokenizer, messages, {"add_generation_prompt": not answered})


class ChatTemplate:
    """Renders chats, and refuses those of which the template would drop a part.

    Args:
        model: Name of the model, for errors.

    Raises:
        ModelError: The model has no chat template.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, model: str) -> None:
        if not tokenizer.chat_template:
            raise ModelError(
                f"The data are chats, and {model} has no chat template.",
                where="model",
                advice="Use an instruct model; or put the rows into words with task.prompt and task.text_column; or "
                "save a template with the tokenizer (chat_template.jinja).",
            )
        self._tokenizer = tokenizer
        self._eos = tokenizer.eos_token or ""
        self._special = SpecialTokens(tokenizer)
        self._knows_developer = "developer" in str(tokenizer.chat_template)
        self._skeleton = lru_cache(maxsize=256)(self._make_skeleton)

    @property
    def stop_tokens(self) -> list[int]:
        """Return no token: these runs stop only where their model does."""
        return []

    def variables(self, chat: Chat) -> str:
        """Return no text: these runs record none."""
        return ""

    def prompt(self, chat: Chat) -> str:
        """Return the text after which the model generates its next message, or continues its last one.

        Raises:
            DataError: The template refuses the chat, or drops a part of it.
        """
        continued = chat.turns[-1].message["role"] == "assistant"
        ending = {"continue_final_message" if continued else "add_generation_prompt": True}

        def checked_text(renderer: Renderer) -> str:
            check_turns(renderer, chat.turns, ending)
            return renderer.text(chat.messages, ending)

        return self._try_renderers(chat, checked_text)

    def render(self, chat: Chat) -> list[Rendered]:
        """Return the text of a chat, with each trained turn from its first word to its end token.

        There are several texts if the template hides a part of a trained turn once others follow, as it may do with
        reasoning. Such a turn is then the last of a text of its own.

        Raises:
            DataError: No turn is trained, or the template refuses the chat, or drops a part of it.
        """
        if not any(turn.trained for turn in chat.turns):
            what = "The chat has no message of the assistant to learn."
            raise DataError(what, where=chat.place, advice="Remove the row, or complete it.")
        fast = self._from_skeleton(chat)
        texts = [fast] if fast else self._try_renderers(chat, self._render_checked)
        return [self._with_eos(rendered) for rendered in texts]

    def _try_renderers(self, chat: Chat, use: Callable[[Renderer], _T]) -> _T:
        """Return the first result without an error. Templates differ in how they take the messages of tool calls."""
        has_calls = any("tool_calls" in turn.message for turn in chat.turns)
        styles = list(product((False, True), ("", None))) if has_calls else [(False, "")]
        errors = []
        for arguments_as_text, empty_content in styles:
            try:
                return use(Renderer(self._tokenizer, chat, self._knows_developer, arguments_as_text, empty_content))
            except DataError as error:
                errors.append(error)
        raise errors[0]

    def _render_checked(self, renderer: Renderer) -> list[Rendered]:
        """Render the whole chat, then ever shorter prefixes for the turns that were hidden. This is the slow path."""
        turns = renderer.chat.turns
        pending = [index for index, turn in enumerate(turns) if turn.trained]
        texts = []
        while pending:
            hidden = check_turns(renderer, turns)
            if visible := [index for index in pending if index not in hidden]:
                text = renderer.text([turn.message for turn in turns])
                spans = []
                for index in visible:
                    spans += trained_spans(renderer, self._special, turns, index, text)
                if spans:
                    texts.append(Rendered(text, tuple(spans)))
            pending = [index for index in pending if index in hidden]
            if pending:
                turns = turns[: pending[-1] + 1]
        if not texts:
            raise DataError("The chat has no text to learn.", where=renderer.chat.place, advice="Remove the row.")
        return texts[::-1]

    def _with_eos(self, rendered: Rendered) -> Rendered:
        """Append the EOS token if the last turn has no end token: the model must learn to stop."""
        start, end = rendered.spans[-1]
        if end < len(rendered.text) or self._special.close_span(rendered.text, start, end):
            return rendered
        return Rendered(rendered.text + self._eos, (*rendered.spans[:-1], (start, end + len(self._eos))))

    def _make_skeleton(self, roles: tuple[tuple[str, bool], ...]) -> Rendered | None:
        """Return the text of all plain chats whose turns have these (role, trained), with a slot for each content."""
        turns = tuple(
            Turn({"role": role, "content": _SLOT.format(index)}, trained) for index, (role, trained) in enumerate(roles)
        )
        try:
            texts = self._try_renderers(Chat(turns, ""), self._render_checked)
        except DataError:
            return None
        return texts[0] if len(texts) == 1 else None

    def _from_skeleton(self, chat: Chat) -> Rendered | None:
        """Render once, as the fast path.

        Return None unless the text is the chat's skeleton filled with its contents.
        """
        if chat.options or any(len(turn.message) > 2 or turn.excluded for turn in chat.turns):
            return None
        skeleton = self._skeleton(tuple((turn.message["role"], turn.trained) for turn in chat.turns))
        if skeleton is None:
            return None
        text = self._try_renderers(chat, lambda renderer: renderer.text(chat.messages))
        contents = [turn.message["content"] for turn in chat.turns]
        stripped = [content.strip() for content in contents]  # many templates trim
        for filling in (contents, stripped):
            filled = _fill_slots(skeleton, filling)
            if filled.text == text:
                return filled
        return None


def _fill_slots(skeleton: Rendered, contents: Sequence[str]) -> Rendered:
    """Return a skeleton with contents in its slots, and its spans moved accordingly."""

    def fill(text: str) -> str:
        return _SLOT_PATTERN.sub(lambda slot: contents[int(slot[1])], text)

    text = ""
    done = 0
    boundaries = []
    for boundary in chain.from_iterable(skeleton.spans):
        text += fill(skeleton.text[done:boundary])
        boundaries.append(len(text))
        done = boundary
    text += fill(skeleton.text[done:])
    return Rendered(text, tuple(zip(boundaries[::2], boundaries[1::2], strict=True)))
