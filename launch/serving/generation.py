"""From a request to its generations: prompts that the model can read, and how their tokens are chosen."""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from launch.serving.request import MAX_CHOICES, Request, RequestError
from launch.serving.turns import TurnFields
from zoray.data.chat.calls import CallParser
from zoray.data.chat.messages import Chat, prompt_chat
from zoray.data.chat.parser import ReplyParser
from zoray.data.chat.turns import Message
from zoray.data.prompting import template_text
from zoray.data.tokens import max_characters
from zoray.errors import ConfigError, DataError, ModelError
from zoray.generation.completion import Generation, Sampling
from zoray.inference.engine import Engine
from zoray.inference.prompts import NoTemplate, Prompter
from zoray.run.usage.conventions import stop_texts
from zoray.schema import RunConfig


@dataclass(frozen=True)
class Prompt:
    """The tokens to continue, and how many may follow.

    Attributes:
        lead: The end of a plain prompt that its tokens lack.
        opened: The tag of the thought in which the reply to a chat begins.
        calls: What parses that reply, if the request has tools.
    """

    tokens: list[int]
    max_tokens: int
    lead: str = ""
    opened: str = ""
    calls: CallParser | None = None


class Prompts:
    """Makes the prompts of requests to a model.

    A token or a position beyond the model's embeddings is checked here: on CUDA it would leave the GPU unusable.

    Args:
        variables: The chat template's variables in training.
    """

    def __init__(self, engine: Engine, config: RunConfig, variables: Mapping[str, Any]) -> None:
        self._engine = engine
        self._prompter = Prompter(config, engine.tokenizer, variables)
        self._stops = stop_texts(config)
        self._config = config

    def of(self, request: Request) -> list[Prompt]:
        """Return the request's prompts.

        Raises:
            RequestError: The model cannot read one, or has no room for its completion.
        """
        name = "messages" if request.chat else "prompt"
        given: Any = request.messages if request.chat else request.prompt
        if not given:
            raise RequestError(f"`{name}` is empty.", name)
        if request.chat:
            self._require_short(json.dumps([request.messages, request.tools], ensure_ascii=False), name)
            return [self._of_chat(request)]
        prompts = [given] if isinstance(given, str) or isinstance(given[0], int) else given
        if len(prompts) * request.n > MAX_CHOICES:
            raise RequestError(f"A request may ask for at most {MAX_CHOICES} completions.", name)
        return [self._of_plain(prompt, request.token_limit) for prompt in prompts]

    def generations(self, request: Request, prompts: Sequence[Prompt]) -> list[Generation]:
        """Return `request.n` generations of each prompt."""
        stops = request.stops if "stop" in request.model_fields_set else self._stops
        seed = secrets.randbits(64) if request.seed is None else request.seed % 2**64
        repeated = [prompt for prompt in prompts for _ in range(request.n)]
        samplings = (Sampling(request.temperature, request.top_p, seed + (n << 64)) for n in range(len(repeated)))
        is_turn = self._is_turn(request)
        return [
            self._engine.generation(prompt.tokens, prompt.max_tokens, stops, sampling, is_turn, prompt.lead)
            for prompt, sampling in zip(repeated, samplings, strict=True)
        ]

    def fields(self, request: Request, prompt: Prompt, generation: Generation) -> TurnFields | None:
        """Return what divides a generation into the fields of a message, or None if it is plain text."""
        parser = prompt.calls

        def parse_calls() -> Message:
            assert parser is not None
            ending = [token for token in generation.tokens[-1:] if token in generation.stop_tokens]
            return parser(generation.text + self._parser.text(ending), self._parser.text(prompt.tokens), prompt.opened)

        if not self._is_turn(request):
            return None
        return TurnFields(self._parser, bool(prompt.opened), parse_calls if parser else None)

    @cached_property
    def _template(self) -> str:
        return template_text(self._config, self._engine.tokenizer)

    @cached_property
    def _parser(self) -> ReplyParser:
        return ReplyParser(self._engine.tokenizer, self._template)

    def _is_turn(self, request: Request) -> bool:
        return request.chat and self._prompter.encoder.has_template

    def _of_plain(self, prompt: str | list[int], max_tokens: int | None) -> Prompt:
        if not isinstance(prompt, str):
            return self._checked(prompt, max_tokens, "prompt")
        self._require_short(prompt, "prompt")
        checked = self._checked(self._prompter.of_text(prompt), max_tokens, "prompt")
        return replace(checked, lead=self._prompter.lead(prompt, checked.tokens))

    def _of_chat(self, request: Request) -> Prompt:
        tools = request.tools if request.tool_choice == "auto" else []
        if tools and not (self._is_turn(request) and "tools" in self._template):
            raise RequestError("The model has no chat template that takes `tools`.", "tools")
        cells = {"chat_template_kwargs": request.chat_template_kwargs, "tools": tools}
        try:
            chat = prompt_chat(request.messages, cells, "messages")
            prompt = self._checked(self._prompter.of_chat(chat), request.token_limit, "messages")
        except NoTemplate as error:
            raise RequestError(f"{error.what} Send a `prompt` to /v1/completions.", "messages") from error
        except (DataError, ModelError) as error:
            raise RequestError(f"{error.where}: {error.what}", "messages") from error
        opened = self._parser.opened(prompt.tokens, chat.messages)
        return replace(prompt, opened=opened, calls=self._call_parser(chat) if tools else None)

    def _call_parser(self, chat: Chat) -> CallParser:
        given = getattr(self._config.task, "response_template", None)
        try:
            return self._prompter.encoder.template.call_parser(chat, given)
        except (ConfigError, DataError, ModelError) as error:
            raise RequestError(error.what, "tools") from error

    def _require_short(self, text: str, name: str) -> None:
        """Refuse a text that cannot fit, before its tokens take hundreds of times its memory."""
        context = self._engine.network.context
        if len(text) > max_characters(context):
            what = f"The model's maximum context length is {context} tokens; `{name}` has {len(text):,} characters."
            raise RequestError(what, name, "context_length_exceeded")

    def _checked(self, tokens: list[int], max_tokens: int | None, name: str) -> Prompt:
        network = self._engine.network
        if not tokens:
            raise RequestError(f"`{name}` has no token.", name)
        if min(tokens) < 0 or max(tokens) >= network.vocabulary:
            raise RequestError(f"The model has only the tokens 0 to {network.vocabulary - 1}.", name)
        room = self._engine.room_after(tokens)
        if max_tokens is None:
            max_tokens = max(1, room)
        if len(tokens) > network.context or max_tokens > room:
            asked = f"the prompt has {len(tokens)}, and the completion may have {max_tokens}"
            what = f"The model's maximum context length is {network.context} tokens; {asked}."
            raise RequestError(what, name, "context_length_exceeded")
        return Prompt(tokens, max_tokens)
