"""A request for completions or chat completions. What the server would not honor is refused."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, FailFast, Field, ValidationError

MAX_CHOICES = 128

_ONLY_DEFAULT: dict[str, Any] = {
    "best_of": 1,
    "echo": False,
    "frequency_penalty": 0,
    "function_call": "none",
    "functions": [],
    "logit_bias": {},
    "logprobs": False,
    "modalities": ["text"],
    "presence_penalty": 0,
    "response_format": {"type": "text"},
    "store": False,
    "suffix": "",
    "top_logprobs": 0,
}
"""Parameters that are not supported, each with the value that asks for nothing. Many clients send these."""

_NOTES = ("metadata", "prompt_cache_key", "safety_identifier", "service_tier", "user")
"""Parameters that identify the caller or its contract, and have no effect on a reply."""

_MOST_MESSAGES = 2048


class RequestError(ValueError):
    """A request that is refused.

    Args:
        param: The parameter at fault.
        code: OpenAI's name of the error.
        status: The HTTP status.
    """

    def __init__(self, message: str, param: str | None = None, code: str | None = None, status: int = 400) -> None:
        super().__init__(message)
        self.param = param
        self.code = code
        self.status = status


class StreamOptions(BaseModel):
    """Options of a streamed reply."""

    model_config = ConfigDict(extra="forbid")

    include_usage: bool | None = None
    include_obfuscation: Literal[False] | None = None


# Without `FailFast`, each wrong element would get an error of its own, for each kind of list.
_Texts = Annotated[list[str], FailFast()]
_Tokens = Annotated[list[int], FailFast()]
_Objects = Annotated[list[dict[str, Any]], FailFast(), Field(max_length=_MOST_MESSAGES)]
_Stop = Annotated[str, Field(min_length=1, max_length=1000)]


class Request(BaseModel):
    """The supported parameters, with OpenAI's meaning. It has either `prompt` or `messages`."""

    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)

    model: str = ""
    prompt: str | _Texts | _Tokens | Annotated[list[_Tokens], FailFast()] | None = None
    messages: _Objects | None = None
    chat_template_kwargs: dict[str, Any] = {}
    tools: _Objects = []
    parallel_tool_calls: bool = True
    tool_choice: Literal["auto", "none"] = "auto"
    max_tokens: int | None = Field(default=None, ge=0)
    max_completion_tokens: int | None = Field(default=None, ge=0)
    temperature: float = Field(default=1.0, ge=0)
    top_p: float = Field(default=1.0, ge=0, le=1)
    n: int = Field(default=1, ge=1, le=MAX_CHOICES)
    seed: int | None = None
    stop: _Stop | Annotated[list[_Stop], FailFast(), Field(max_length=64)] = []
    stream: bool = False
    stream_options: StreamOptions = StreamOptions()

    @property
    def chat(self) -> bool:
        """Return whether it asks for a chat completion."""
        return self.messages is not None

    @property
    def token_limit(self) -> int | None:
        """Return the most tokens to generate for each choice, if the request sets a limit."""
        return self.max_tokens if self.max_completion_tokens is None else self.max_completion_tokens

    @property
    def stops(self) -> list[str]:
        """Return the stop strings."""
        return [self.stop] if isinstance(self.stop, str) else self.stop


def parse(body: Mapping[str, Any]) -> Request:
    """Parse the request in a JSON object. A null is the parameter's default."""
    given = {name: value for name, value in body.items() if value is not None and name not in _NOTES}
    try:
        json.dumps(given, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        raise RequestError("A text has an unpaired surrogate.") from None
    given = {name: value for name, value in given.items() if not _asks_nothing(name, value)}
    try:
        request = Request.model_validate(given)
    except ValidationError as error:
        raise _refusal(error) from None
    if (request.prompt is None) == (request.messages is None):
        raise RequestError("Give either `prompt` or `messages`.", "prompt")
    if request.chat_template_kwargs and not request.chat:
        what = "`chat_template_kwargs` needs `messages`: a `prompt` has no template."
        raise RequestError(what, "chat_template_kwargs")
    if request.tools and not request.chat:
        raise RequestError("`tools` needs `messages`: a `prompt` has no template.", "tools")
    if request.tools and not request.parallel_tool_calls:
        what = "`parallel_tool_calls: false` is not supported: the model decides how many tools it calls."
        raise RequestError(what, "parallel_tool_calls", "unsupported_parameter")
    return request


def _asks_nothing(name: str, value: Any) -> bool:
    if name == "logprobs":  # in completions, 0 asks for the log-probabilities of the chosen tokens
        return value is False
    return name in _ONLY_DEFAULT and value == _ONLY_DEFAULT[name]


def _refusal(error: ValidationError) -> RequestError:
    first = error.errors()[0]
    name = str(first["loc"][0])
    if first["type"] == "extra_forbidden":
        path = ".".join(map(str, first["loc"]))
        advice = "Leave it out, or serve the model of `zoray export` with another server."
        return RequestError(f"`{path}` is not supported. {advice}", name, "unsupported_parameter")
    return RequestError(f"`{name}` is wrong: {first['msg']}.", name, "invalid_value")
