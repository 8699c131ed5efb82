"""Models under `model_rules: 1`. The coordinator and the command line use this too, so importing it needs no torch."""

from __future__ import annotations

from typing import Any

from zoray._core.ledger.header import Header
from zoray._core.schema import trainables
from zoray._core.schema.replica_keys import ModelKeys


def leave_to_library(*_: object) -> None:
    """Keep heads, adapters and quantized weights as `transformers` and `peft` made them."""


def is_seq2seq(config: ModelKeys) -> bool:
    """Return False: of an encoder-decoder model, only the decoder is loaded."""
    return False


def trainable_name(value: Any, *, classifies: bool, model_rules: Any) -> str:
    """Return the kind of trainable, where `head` is a pattern too, besides those of the next rules."""
    return "full" if value == "head" else trainables.trainable_name(value, classifies=classifies, model_rules=2)


def unquantized_modules(config: ModelKeys) -> list[str] | None:
    """Name the head under a classifier's linear probe, and otherwise leave the choice to `transformers`."""
    from zoray._core.models.bnb import PLAIN_HEADS

    return PLAIN_HEADS if config.task.architecture == "classifier" and config.trainable_rule.is_linear_probe else None


def machine_advice(header: Header, model_rules: object) -> str:
    """Return what to add to the error for other first weights, if the machine may be the cause."""
    keys = header.get("mathematics", {})
    if header.get("labels", {}).get("num_labels") or "trainable.lora.r" in keys or "quantization.bits" in keys:
        return ". Its first weights depend on the machine (model_rules: 1): try one of the kind that trained it"
    return ""
