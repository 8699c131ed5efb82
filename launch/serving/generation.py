"""From a request to its generations: prompts that the model can read, and how their tokens are chosen."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from launch.serving.request import MAX_CHOICES, Request, RequestError
from zoray.data.chat.messages import prompt_chat
from zoray.errors import DataError, ModelError
from zoray.inference.engine import Engine
from zoray.inference.generation import Generation, Sampling
from zoray.inference.prompts import NoTemplate, Prompter
from zoray.run.usage.conventions import stop_texts
from zoray.schema import RunConfig


@dataclass(frozen=True)
class Prompt:
    """The tokens to continue, and how many may follow."""

    tokens: list[int]
    max_tokens: int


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
            return [self._checked(self._of_chat(given, request.chat_template_kwargs), request.token_limit, name)]
        prompts = [given] if isinstance(given, str) or isinstance(given[0], int) else given
        if len(prompts) * request.n > MAX_CHOICES:
            raise RequestError(f"A request may ask for at most {MAX_CHOICES} completions.", name)
        rows = [self._prompter.of_text(prompt) if isinstance(prompt, str) else prompt for prompt in prompts]
        return [self._checked(tokens, request.token_limit, name) for tokens in rows]

    def generations(self, request: Request, prompts: Sequence[Prompt]) -> list[Generation]:
        """Return `request.n` generations of each prompt."""
        stops = request.stops if "stop" in request.model_fields_set else self._stops
        seed = secrets.randbits(64) if request.seed is None else request.seed % 2**64
        repeated = [prompt for prompt in prompts for _ in range(request.n)]
        samplings = (Sampling(request.temperature, request.top_p, seed + (n << 64)) for n in range(len(repeated)))
        return [
            self._engine.generation(prompt.tokens, prompt.max_tokens, stops, sampling)
            for prompt, sampling in zip(repeated, samplings, strict=True)
        ]

    def _of_chat(self, messages: list[dict[str, Any]], variables: dict[str, Any]) -> list[int]:
        try:
            return self._prompter.of_chat(prompt_chat(messages, {"chat_template_kwargs": variables}, "messages"))
        except NoTemplate as error:
            raise RequestError(f"{error.what} Send a `prompt` to /v1/completions.", "messages") from error
        except (DataError, ModelError) as error:
            raise RequestError(f"{error.where}: {error.what}", "messages") from error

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
