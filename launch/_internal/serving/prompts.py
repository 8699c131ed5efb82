"""The tokens of a request's prompts, checked against what the model can read."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from launch._internal.serving.request import MAX_CHOICES, Request, RequestError
from zoray._core.data.chat.messages import plain_texts, prompt_chat
from zoray._core.data.chat.template import ChatTemplate
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.prompting import for_request, own_template
from zoray._core.data.tokens import prompt_ids, token_ids, without_frame
from zoray._core.lookup.versions import versioned
from zoray._core.models.checks import max_positions
from zoray._core.schema import RunConfig
from zoray.errors import DataError, ModelError

_DEFAULT_TOKENS = 256

_DEFAULT_CONTEXT = 8192
"""The context length of a model that states none, such as T5."""


@dataclass(frozen=True)
class Prompt:
    """The tokens to continue, and how many may follow."""

    tokens: list[int]
    max_tokens: int


class Prompts:
    """Makes the prompts of requests to a model.

    A token or a position beyond the model's embeddings is checked here: on CUDA it would leave the GPU unusable.

    Args:
        config: Configuration of the run whose chat template is used. Default: the tokenizer's template.
        variables: The template's variables in training.
    """

    def __init__(
        self, model: Any, tokenizer: Any, config: RunConfig | None = None, variables: Mapping[str, Any] | None = None
    ) -> None:
        self._config = config
        self._rules = config.data_rules if config else RunConfig.model_fields["data_rules"].default
        self._encoder = None if config is None else Encoder(config, tokenizer)
        self._variables = variables or {}
        self._tokenizer = tokenizer
        self._context = max_positions(model) or _DEFAULT_CONTEXT
        self._vocabulary = model.get_input_embeddings().weight.shape[0]
        self._is_seq2seq = bool(model.config.is_encoder_decoder)
        tokenizer("")  # the first call may change the tokenizer's settings, which fails beside other threads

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
            variables = for_request(self._variables, request.chat_template_kwargs)
            return [self._checked(self._of_chat(given, variables), request.token_limit, name)]
        prompts = [given] if isinstance(given, str) or isinstance(given[0], int) else given
        if len(prompts) * request.n > MAX_CHOICES:
            raise RequestError(f"A request may ask for at most {MAX_CHOICES} completions.", name)
        rows = [self._encode(prompt) if isinstance(prompt, str) else prompt for prompt in prompts]
        return [self._checked(tokens, request.token_limit, name) for tokens in rows]

    @cached_property
    def _template(self) -> ChatTemplate:
        return self._encoder.template if self._encoder else ChatTemplate(self._tokenizer, "the model")

    def _encode(self, text: str) -> list[int]:
        """Return the tokens that training makes of a plain prompt."""
        if self._is_seq2seq:
            return token_ids(self._tokenizer, without_frame(self._tokenizer, [text], self._rules), special=True)[0]
        return _continued_tokens(self._tokenizer, text, self._rules)

    def _of_chat(self, messages: list[dict[str, Any]], variables: dict[str, Any]) -> list[int]:
        """Return the tokens that training makes of these messages."""
        try:
            chat = prompt_chat(messages, {"chat_template_kwargs": variables}, "messages")
            if self._is_seq2seq:
                texts = plain_texts(chat)
                if texts:
                    return self._encode(texts[0])
                what = "An encoder-decoder model takes one message of the user, and perhaps a system prompt."
                raise RequestError(what, "messages")
            if not (self._tokenizer.chat_template or (self._config and own_template(self._config))):
                raise RequestError("The model has no chat template. Send a `prompt` to /v1/completions.", "messages")
            if self._encoder and (formatted := self._encoder.without_template(chat, required=True)):
                return self._encode(formatted[0])
            return token_ids(self._tokenizer, [self._template.prompt(chat)])[0]
        except (DataError, ModelError) as error:
            raise RequestError(f"{error.where}: {error.what}", "messages") from error

    def _checked(self, tokens: list[int], max_tokens: int | None, name: str) -> Prompt:
        if not tokens:
            raise RequestError(f"`{name}` has no token.", name)
        if min(tokens) < 0 or max(tokens) >= self._vocabulary:
            raise RequestError(f"The model has only the tokens 0 to {self._vocabulary - 1}.", name)
        # The decoder of an encoder-decoder model has positions of its own, and spends the first on its start token.
        room = self._context - (1 if self._is_seq2seq else len(tokens))
        if max_tokens is None:
            max_tokens = max(1, min(_DEFAULT_TOKENS, room))
        if len(tokens) > self._context or max_tokens > room:
            asked = f"the prompt has {len(tokens)}, and the completion may have {max_tokens}"
            what = f"The model's maximum context length is {self._context} tokens; {asked}."
            raise RequestError(what, name, "context_length_exceeded")
        return Prompt(tokens, max_tokens)


@versioned("rules", rules_1="_data:served_tokens")
def _continued_tokens(tokenizer: Any, text: str, rules: int) -> list[int]:
    return prompt_ids(tokenizer, [text])[0]
