"""Encoders under `data_rules: 2`. Answers merge with their prompts, choices are cut apart, and packing adds no BOS."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

from zoray._core.data import DataConfig
from zoray._core.data.chat.messages import HAS_ROLE
from zoray._core.data.chat.template import Rendered
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.encoders.documents import Documents
from zoray._core.data.tokens import Example, clipped_chat, common_tokens, require_unicode, token_ids, truncate_pair

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def has_role(text: str, rules: int) -> bool:
    """Return whether a text has a role in lower case, without spaces around it."""
    return bool(HAS_ROLE.search(text))


def keep_range_flags(messages: object, rules: int) -> None:
    """Do nothing: any text counts as true."""


def shares_prompt(config: DataConfig) -> bool:
    """Return False: each choice is cut by itself, and gets no EOS token."""
    return False


def sequence_start(self: Documents, document: list[int]) -> list[int]:
    """Return no token: a packed sequence begins where the one before it ends."""
    return []


def chat_examples(self: Encoder, texts: Sequence[tuple[Rendered, str]]) -> list[Example]:
    """Tokenize each chat as a whole."""
    return encode_chats(self.tokenizer, texts, self.task.max_length)


def encode_chats(
    tokenizer: PreTrainedTokenizerBase, texts: Sequence[tuple[Rendered, str]], max_length: int
) -> list[Example]:
    """Return the examples of rendered chats, each with the place of its row. They are cut as by `encode_answers`.

    `start` has the positions where the loss starts, ends, starts again, and so on. A token is trained if any of its
    characters is.

    Raises:
        DataError: A chat has no token that could be predicted, or a character that no tokenizer takes.
    """
    if not texts:
        return []
    chats = [clipped_chat(rendered, max_length) for rendered, _ in texts]
    for chat, (_, place) in zip(chats, texts, strict=True):
        require_unicode(chat.text, place)
    encoded = tokenizer(
        [chat.text for chat in chats], add_special_tokens=False, return_attention_mask=False, verbose=False
    )
    examples = []
    for number, (chat, (whole, place)) in enumerate(zip(chats, texts, strict=True)):
        tokens = encoded["input_ids"][number]
        offsets = encoded.encodings[number].offsets if encoded.encodings else None
        boundaries: list[int] = []
        for start, end in chat.spans:
            if offsets is None:  # a tokenizer written in Python does not say where its tokens are
                up_to_start, up_to_end = token_ids(tokenizer, [chat.text[:start], chat.text[:end]])
                first = common_tokens(up_to_start, tokens)
                last = len(up_to_end)
            else:
                first = bisect_right(offsets, start, key=itemgetter(1))
                last = bisect_left(offsets, end, key=itemgetter(0)) if end < len(chat.text) else len(tokens)
            if boundaries and first <= boundaries[-1]:
                boundaries[-1] = last
            else:
                boundaries += [first, last]
        example = truncate_pair(tokens, boundaries, place, tokenizer.bos_token_id, max_length)
        examples.append(example if chat is whole else {**example, "cut": [1]})
    return examples
