"""The tokens of a text or a chat that a model is to continue, as training makes them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any

from zoray.data.chat.messages import Chat, plain_texts
from zoray.data.encoders.base import Encoder
from zoray.data.prompting import for_request, template_text
from zoray.data.tokens import lead_of, prompt_ids, require_unicode, token_ids, without_frame, without_loose_space
from zoray.errors import DataError
from zoray.run.usage.conventions import merges_white_space
from zoray.schema import RunConfig
from zoray.schema.traits import Trait


class NoTemplate(DataError):
    """A chat cannot be read, because the model has no chat template."""


class Prompter:
    """Tokenizes the prompts of a run's model. It cuts none.

    Args:
        variables: The chat template's variables in training. Those of a chat win over them.

    Attributes:
        encoder: The base of the run's encoder, which fills in `task.prompt`.
    """

    def __init__(self, config: RunConfig, tokenizer: Any, variables: Mapping[str, Any]) -> None:
        self.encoder = Encoder[Any](config, tokenizer)
        self._config = config
        self._tokenizer = tokenizer
        self._variables = dict(variables)
        if "tools" not in template_text(config, tokenizer):
            self._variables.pop("tools", None)  # the run's system prompts have described them

    def of_text(self, text: str) -> list[int]:
        """Return the tokens of a plain prompt."""
        tokenizer = self._tokenizer
        if self.encoder.seq2seq:
            return token_ids(tokenizer, without_frame(tokenizer, [text]), special=True)[0]
        if Trait.DOUBLE_BOS in self._config.traits:
            return token_ids(tokenizer, [text], special=True)[0]
        tokens = prompt_ids(tokenizer, [text])[0]
        return without_loose_space(tokenizer, text, tokens) if self._merges_white_space else tokens

    def lead(self, text: str, tokens: list[int]) -> str:
        """Return the white space at the end of a plain prompt that its tokens lack, because an answer may take it."""
        return "" if self.encoder.seq2seq else lead_of(self._tokenizer, text, tokens)

    def of_chat(self, chat: Chat, is_text: bool = False) -> list[int]:
        """Return the tokens after which the assistant replies, or continues its last message.

        Args:
            is_text: Whether the chat was made of a plain text. Then the model need not have a template.

        Raises:
            DataError: The template refuses the chat, or there is none.
        """
        encoder = self.encoder
        if not encoder.has_template:
            texts = plain_texts(chat) if is_text or encoder.seq2seq else None
            if texts:
                return self.of_text(texts[0])
            if encoder.seq2seq:
                what = "An encoder-decoder model takes one message of the user, and perhaps a system prompt."
                raise DataError(what, where=chat.place)
            raise NoTemplate("The model has no chat template.", where=chat.place, advice="Give a text.")
        if formatted := encoder.without_template(chat, required=True):
            return self.of_text(formatted[0])
        text = encoder.template.prompt(replace(chat, options=for_request(self._variables, chat.options)))
        require_unicode(text, chat.place)
        return token_ids(self._tokenizer, [text])[0]

    @cached_property
    def _merges_white_space(self) -> bool:
        return merges_white_space(self._config)
