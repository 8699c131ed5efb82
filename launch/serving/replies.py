"""Replies and errors in the form of OpenAI's API."""

from __future__ import annotations

import json
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from launch.serving.batcher import Delta
from launch.serving.request import Request, RequestError
from launch.serving.turns import TurnFields
from zoray.errors import ResourceError, ZorayError, reason

JSON = "application/json"
EVENTS = "text/event-stream"

_log = logging.getLogger(__name__)


class Reply:
    """The reply to one request, as pieces of bytes.

    Each token gives a piece, which may be empty. So the server can notice at any token that its client has left.

    Args:
        version: Name of the weights that generated it.
        prompt_tokens: Number of tokens in all prompts.
        turns: For each choice, what divides it into the fields of a message; None for plain text.
    """

    def __init__(
        self, request: Request, version: str, prompt_tokens: int, turns: Sequence[TurnFields | None] = ()
    ) -> None:
        self._turns = turns
        self._texts = defaultdict[int, str](str)
        self._request = request
        self._prompt_tokens = prompt_tokens
        self._completion_tokens = 0
        prefix = "chatcmpl" if request.chat else "cmpl"
        self._head = {"id": f"{prefix}-{secrets.token_hex(12)}", "created": int(time.time()), "model": version}

    def pieces(self, deltas: Iterable[Delta]) -> Iterator[bytes]:
        """Return the server-sent events if the request streams, or else one JSON object at the end."""
        counted = self._counted(deltas)
        return self._streamed(counted) if self._request.stream else self._whole(counted)

    def _counted(self, deltas: Iterable[Delta]) -> Iterator[Delta]:
        for delta in deltas:
            if delta.finish_reason is None:
                self._completion_tokens += 1
            self._texts[delta.choice] += delta.text
            yield delta

    def _fields(self, delta: Delta, text: str) -> dict[str, Any]:
        """Return what a choice gains. `text` is all of it that has not been sent."""
        turn = self._turns[delta.choice] if self._turns else None
        if turn is None:
            return {"content": text} if text else {}
        return turn.new(self._texts[delta.choice], is_whole=bool(delta.finish_reason))

    def _whole(self, deltas: Iterable[Delta]) -> Iterator[bytes]:
        choices = []
        for delta in deltas:
            if delta.finish_reason:
                fields = self._fields(delta, self._texts[delta.choice])
                choices.append(self._choice(delta, "message", {"role": "assistant", "content": "", **fields}))
            yield b""
        choices.sort(key=lambda choice: choice["index"])
        kind = "chat.completion" if self._request.chat else "text_completion"
        yield json.dumps({**self._head, "object": kind, "choices": choices, "usage": self._usage()}).encode()

    def _streamed(self, deltas: Iterable[Delta]) -> Iterator[bytes]:
        head = {**self._head, "object": "chat.completion.chunk" if self._request.chat else "text_completion"}
        begun = 0
        for delta in deltas:
            fields = self._fields(delta, delta.text)
            if not fields and not delta.finish_reason:
                yield b""
                continue
            # OpenAI's client needs the choices of a chat to begin in their order.
            for choice in range(begun, delta.choice) if self._request.chat else ():
                first = self._choice(Delta(choice, ""), "delta", {"role": "assistant", "content": ""})
                yield event({**head, "choices": [first]})
            role = {"role": "assistant"} if delta.choice >= begun else {}
            begun = max(begun, delta.choice + 1)
            yield event({**head, "choices": [self._choice(delta, "delta", {**role, "content": "", **fields})]})
        if self._request.stream_options.include_usage:
            yield event({**head, "choices": [], "usage": self._usage()})
        yield b"data: [DONE]\n\n"

    def _choice(self, delta: Delta, key: str, message: dict[str, Any]) -> dict[str, Any]:
        content = {key: message} if self._request.chat else {"text": message["content"]}
        reason = "tool_calls" if "tool_calls" in message else delta.finish_reason
        return {"index": delta.choice, **content, "logprobs": None, "finish_reason": reason}

    def _usage(self) -> dict[str, int]:
        counts = {"prompt_tokens": self._prompt_tokens, "completion_tokens": self._completion_tokens}
        return {**counts, "total_tokens": sum(counts.values())}


def event(value: Any) -> bytes:
    """Return a server-sent event."""
    return f"data: {json.dumps(value)}\n\n".encode()


def model_card(name: str) -> dict[str, Any]:
    """Return an entry of `/v1/models`."""
    return {"id": name, "object": "model", "created": 0, "owned_by": "zoray"}


def error_reply(error: Exception) -> tuple[int, dict[str, Any]]:
    """Return the HTTP status and the body for an error. An unexpected error is logged too."""
    param = code = None
    if isinstance(error, RequestError):
        status = error.status
        message = str(error)
        param = error.param
        code = error.code
    elif isinstance(error, ZorayError):  # from vLLM
        status = 503 if isinstance(error, ResourceError) else 400
        message = error.what
    else:
        _log.error("a request failed", exc_info=error)
        status = 500
        message = f"{type(error).__name__}: {reason(error)}"
    kind = "server_error" if status >= 500 else "invalid_request_error"
    return status, {"error": {"message": message, "type": kind, "param": param, "code": code}}
