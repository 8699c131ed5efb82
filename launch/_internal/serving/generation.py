"""From a request to its completions: prompts that the model can read, then the generated text, token by token."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch

from launch._internal.serving.request import MAX_CHOICES, Request, RequestError
from zoray._core.data.chat.messages import plain_texts, prompt_chat
from zoray._core.data.chat.template import ChatTemplate
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.prompting import for_request, own_template, template_text
from zoray._core.data.tokens import common_tokens, prompt_ids, token_ids, without_frame
from zoray._core.models.checks import max_positions
from zoray._core.models.seq2seq import generate
from zoray._core.models.source import padding_id
from zoray._core.run.usage.conventions import merges_white_space, stop_texts
from zoray._core.schema import RunConfig
from zoray._core.schema.traits import Trait
from zoray.errors import DataError, ModelError

_GREEDY_BELOW = 1e-5
"""Temperature below which decoding is greedy, because dividing the logits by it may overflow."""

_CONTEXT_TOKENS = 8
"""Tokens of the prompt that are decoded with a completion: some tokenizers drop the space before a first word."""


_DEFAULT_TOKENS = 256

_DEFAULT_CONTEXT = 8192
"""The context length of a model that states none, such as T5."""


@dataclass(frozen=True)
class Prompt:
    """The tokens to continue, how many may follow, and the texts at which the run's own completions have ended."""

    tokens: list[int]
    max_tokens: int
    stops: tuple[str, ...] = ()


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
        self._doubles_bos = config is not None and Trait.DOUBLE_BOS in config.traits
        self._encoder = None if config is None else Encoder(config, tokenizer)
        self._variables = dict(variables or {})
        if config and "tools" not in template_text(config, tokenizer):
            self._variables.pop("tools", None)  # the run's system prompts have described them
        self._stops = tuple(stop_texts(config)) if config else ()
        self._merges_white_space = config is not None and merges_white_space(config)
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
        if self._encoder:
            return self._encoder.template
        return ChatTemplate(self._tokenizer, "the model")

    def _encode(self, text: str) -> list[int]:
        """Return the tokens that training makes of a plain prompt."""
        if self._is_seq2seq:
            return token_ids(self._tokenizer, without_frame(self._tokenizer, [text]), special=True)[0]
        if self._doubles_bos:
            return token_ids(self._tokenizer, [text], special=True)[0]
        tokens = prompt_ids(self._tokenizer, [text])[0]
        if self._merges_white_space and text[-1:].isspace():
            answered = prompt_ids(self._tokenizer, [f"{text}a"])[0]
            return tokens[: common_tokens(tokens, answered)] or tokens
        return tokens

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
        return Prompt(tokens, max_tokens, self._stops)


@dataclass(frozen=True)
class Delta:
    """What one token adds to a completion.

    Attributes:
        choice: Index of the completion.
        text: The new text, which may be empty.
        finish_reason: `stop` or `length` in a completion's last delta, which stands for no token.
    """

    choice: int
    text: str
    finish_reason: str | None = None


class Detokenizer:
    """Turns tokens into text as they come. It holds back an incomplete character or stop string.

    Args:
        before: The tokens that the text continues.

    Attributes:
        stopped: Whether a stop string has been generated. The text ends before it.
    """

    def __init__(self, tokenizer: Any, before: Sequence[int], stops: Sequence[str]) -> None:
        self._tokenizer = tokenizer
        self._stops = stops
        self._tokens = list(before)
        self._context = self._decode()
        self._emitted = 0  # characters
        self.stopped = False

    def add(self, token: int) -> str:
        """Take one more token, and return the text that is now certain."""
        self._tokens.append(token)
        text = self._text()
        if not self.stopped:
            text = text.rstrip("\N{REPLACEMENT CHARACTER}")
            held_back = max((_overlap(text, stop) for stop in self._stops), default=0)
            text = text[: len(text) - held_back]
        return self._new(text)

    def rest(self) -> str:
        """Return what was held back."""
        return self._new(self._text())

    def _decode(self) -> str:
        return str(self._tokenizer.decode(self._tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False))

    def _text(self) -> str:
        """Return the completion so far, up to the first stop string. Sets `stopped`."""
        decoded = self._decode()
        context = os.path.commonprefix([self._context, decoded])  # noqa: RUF071 (these are no paths)
        text = decoded[len(context) :]
        stop_positions = [text.index(stop) for stop in self._stops if stop in text]
        self.stopped = bool(stop_positions)
        return text[: min(stop_positions, default=len(text))]

    def _new(self, text: str) -> str:
        new = text[self._emitted :]
        self._emitted += len(new)
        return new


def _overlap(text: str, stop: str) -> int:
    """Return the length of the longest proper prefix of `stop` that `text` ends with."""
    return next((size for size in range(len(stop) - 1, 0, -1) if text.endswith(stop[:size])), 0)


def complete(
    model: Any, tokenizer: Any, request: Request, prompts: Sequence[Prompt], emit: Callable[[Delta], None]
) -> None:
    """Generate `request.n` completions of each prompt, one after the other. `emit` may raise to end it."""
    torch.manual_seed(secrets.randbits(64) if request.seed is None else request.seed % 2**64)
    repeated = [prompt for prompt in prompts for _ in range(request.n)]
    for choice, prompt in enumerate(repeated):
        _complete_one(model, tokenizer, request, prompt, choice, emit)


def _complete_one(
    model: Any, tokenizer: Any, request: Request, prompt: Prompt, choice: int, emit: Callable[[Delta], None]
) -> None:
    before = [] if model.config.is_encoder_decoder else prompt.tokens[-_CONTEXT_TOKENS:]
    stops = request.stops if "stop" in request.model_fields_set else prompt.stops
    detokenizer = Detokenizer(tokenizer, before, stops)
    special = tokenizer.get_added_vocab()  # the decoded text lacks such stops
    eos_tokens = _eos_tokens(model, tokenizer) + [special[stop] for stop in stops if stop in special]
    ended = False

    def after_token(tokens: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
        """Pass a new token on. As a stopping criterion, unlike a streamer, it can also end the completion."""
        nonlocal ended
        if not ended:
            token = int(tokens[0, -1])
            emit(Delta(choice, "" if token in eos_tokens else detokenizer.add(token)))
            ended = token in eos_tokens or detokenizer.stopped
        return torch.tensor([ended], device=tokens.device)

    if prompt.max_tokens:
        ids = torch.tensor([prompt.tokens], device=model.device)
        generate(
            model,
            ids,
            torch.ones_like(ids),
            max_new_tokens=prompt.max_tokens,
            eos_token_id=eos_tokens or None,
            forced_eos_token_id=None,  # BART's would make a completion that is cut look whole
            pad_token_id=padding_id(tokenizer),
            stopping_criteria=[after_token],
            use_cache=True,
            **_sampling(request),
        )
    emit(Delta(choice, detokenizer.rest(), "stop" if ended else "length"))


def _eos_tokens(model: Any, tokenizer: Any) -> list[int]:
    configured = model.generation_config.eos_token_id
    if not isinstance(configured, list):
        configured = [configured]
    return sorted({*configured, tokenizer.eos_token_id} - {None})


def _sampling(request: Request) -> dict[str, Any]:
    """Return the request's sampling options, which override the model's generation_config.json."""
    plain = {"num_beams": 1, "num_return_sequences": 1, "repetition_penalty": 1.0}
    if request.temperature < _GREEDY_BELOW:
        return {**plain, "do_sample": False}
    return {**plain, "do_sample": True, "temperature": request.temperature, "top_p": request.top_p, "top_k": 0}
