"""Finds what a chat template writes between a turn of the model and its next one.

It is rendered after a sample turn, and never after the real one. So it does not matter how the template would rewrite
earlier turns, as those do that drop their reasoning.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from zoray.data.chat.completion import any_of
from zoray.data.chat.renderer import MARKER, Renderer
from zoray.data.chat.turns import Message

_SAID = "zqsaidqz"
"""Marker of the end of the sample turn."""


class Between(NamedTuple):
    """The text between two turns.

    Attributes:
        stop: The stop token with which the template closes the first turn, or "" if it has none.
        rest: The replies, and the generation prompt.
    """

    stop: str
    rest: str


def between_turns(
    renderer: Renderer, stops: Mapping[str, int], replies: Sequence[Message], has_calls: bool = True
) -> Between:
    """Return the text that follows a turn with these replies: the results of its calls, or a user's message.

    Args:
        stops: Ids of the template's stop tokens, by their text.
        has_calls: Whether the template writes calls. If not, results follow an ordinary turn.

    Raises:
        DataError: The template refuses such messages, or drops them.
    """
    turn: Message = {"role": "assistant", "content": _SAID}
    if replies[0]["role"] == "tool" and has_calls:
        # Mistral's templates want ids of nine characters, and others take the name of a result from its call.
        replies = [{**reply, "tool_call_id": f"{number:09}"} for number, reply in enumerate(replies)]
        calls = [_call(reply, _SAID if reply is replies[-1] else "b") for reply in replies]
        turn = {"role": "assistant", "content": "", "tool_calls": calls}
    history = [{"role": "user", "content": "a"}, turn]

    def render(style: Renderer) -> Between:
        def after_turn(messages: Sequence[Message]) -> str:
            return style.text([*history, *messages], add_generation_prompt=True).partition(_SAID)[2]

        before, *after_each = after_turn([{**reply, "content": MARKER} for reply in replies]).split(MARKER)
        stop = any_of(stops).search(before)
        if len(after_each) < len(replies) or (stop is None and "tool_calls" in turn):
            what = "the calls of tools and their results" if "tool_calls" in turn else "a second message of the user"
            remedy = "Use an environment with step(text)" if "tool_calls" in turn else "Set task.chat to false"
            raise style.refusal(f"has no place for {what}", remedy)
        text = after_turn(replies)
        return Between(stop[0], text[stop.end() :]) if stop else Between("", text)

    return renderer.in_any_style(history, render)


def _call(reply: Message, argument: str) -> Message:
    function = {"name": reply["name"], "arguments": {"a": argument}}
    return {"id": reply["tool_call_id"], "type": "function", "function": function}
