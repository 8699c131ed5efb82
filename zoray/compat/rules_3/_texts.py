"""Texts under `data_rules: 3`. Spaces, templates, system prompts and special tokens are added whatever a text has."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zoray._core.data.chat.messages import Chat, prompt_chat
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.encoders.documents import Documents
from zoray._core.data.encoders.reward import RewardEncoder
from zoray._core.data.encoders.supervised import GenerationEncoder
from zoray._core.data.source import Cells
from zoray.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def never(self: Encoder | Documents, text: str) -> bool:
    """Return False: no text counts as formatted, as continued without a space, or as ended."""
    return False


def repeats_system_prompt(self: Encoder, cells: Cells, name: str) -> bool:
    """Return False: a column with a system prompt is always read."""
    return False


def chat_of_messages(self: RewardEncoder, messages: Any, cells: Cells, place: str) -> Chat:
    """Refuse a reward's prompt that is messages, unless the task has `chat`."""
    if not self.task.chat:
        what = "The prompt is a list of messages, and task.chat is false."
        raise DataError(what, where=place, advice="Leave task.chat out.")
    return prompt_chat(messages, cells, place)


def with_ending(self: GenerationEncoder, answer: str) -> str:
    """Return a reference answer as it is."""
    return answer


def with_frame(tokenizer: PreTrainedTokenizerBase, texts: list[str], rules: int, argument: str = "text") -> list[str]:
    """Return texts with the special tokens that they spell out."""
    return texts


def not_evaluated(rules: int) -> None:
    """Return no fault: all held-out rows are evaluated."""
