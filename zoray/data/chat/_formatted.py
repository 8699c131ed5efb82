"""Tells the texts that a chat template has made from those that it has yet to get."""

from __future__ import annotations

import re
from os.path import commonprefix

from zoray.data.chat._reasoning import TAGS
from zoray.data.chat._renderer import Renderer
from zoray.errors import ModelError

_SLOT = "zqslotqz"

_THOUGHT = re.compile("|".join(map(re.escape, TAGS)))

_BEGINNING = 256
"""Characters that show how a text opens. Most texts need no further look."""


class Markers:
    """What a template writes around a user's message. White space and the BOS token do not count."""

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
            text = self._renderer.text_if_valid([{"role": role, "content": _SLOT} for role in roles], **ending)
        except ModelError:  # a row that needs the template reports it
            text = ""
        parts = text.split(_SLOT)
        return parts if len(parts) == len(roles) + 1 else [""] * (len(roles) + 1)

    def _squeezed(self, text: str) -> str:
        return "".join(text.replace(self._bos, "").split())
