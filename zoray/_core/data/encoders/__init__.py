"""How each kind of task turns rows into examples. No module here imports torch, so `zoray preview` starts quickly."""

from __future__ import annotations

from pkgutil import resolve_name
from typing import TYPE_CHECKING

from zoray._core.data.encoders.base import Encoder
from zoray._core.schema import RunConfig

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def make_encoder(config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> Encoder:
    """Return the encoder of a run's task. That of a classification with a head only reads rows."""
    encoder: Encoder = resolve_name(config.task.encoder)(config, tokenizer)
    return encoder
