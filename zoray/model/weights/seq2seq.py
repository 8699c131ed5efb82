"""Encoder-decoder models (BART, T5): the encoder reads a source, and the decoder learns a target.

Importing this module needs no torch.

With SPSA on all weights, T5 cannot run several directions in one batch, because all rows share its position bias.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from zoray.errors import ModelError
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import find, read_config
from zoray.schema.conflicts import check_model_conflicts
from zoray.schema.features import ENCODER_DECODER
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.traits import Trait

if TYPE_CHECKING:
    import torch


def is_seq2seq(config: ModelKeys) -> bool:
    """Return whether the run trains an encoder and a decoder on pairs of texts.

    False if the model cannot be read: loading it says why.
    """
    if config.task.architecture != "causal" or Trait.DECODER_ALONE in config.traits:
        return False
    try:
        settings = read_config(config)
    except ModelError:
        return False
    architectures = settings.get("architectures") or [""]
    if "is_encoder_decoder" in settings or architectures[0].endswith(("ForCausalLM", "LMHeadModel")):
        return bool(settings.get("is_encoder_decoder"))
    from transformers import AutoConfig  # slow, but knows the default of each type of model

    try:
        with quiet():
            return bool(AutoConfig.from_pretrained(**find(config, weights=False)).is_encoder_decoder)
    except (OSError, ValueError):
        return False


def check_seq2seq(config: ModelKeys) -> None:
    """Raise ConfigError for what only works with a decoder-only model."""
    check_model_conflicts(config, ENCODER_DECODER)


def generate(model: Any, ids: torch.Tensor, mask: torch.Tensor, **settings: Any) -> torch.Tensor:
    """Return the new tokens of `model.generate` for left-padded prompts, with or without an encoder."""
    from zoray.shards.base import is_partitioned  # `zoray preview` imports this module without torch
    from zoray.shards.process_group import processes_of

    processes = processes_of(model)

    def take_heads_token(_: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
        tokens = logits.argmax(1, keepdim=True)
        tokens = tokens.new_tensor(processes.from_head(tokens.tolist()))
        return logits.new_full(logits.shape, -math.inf).scatter_(1, tokens, 0.0)

    if processes.runs_jointly:
        settings = {**settings, "logits_processor": [*settings.get("logits_processor", ()), take_heads_token]}
    if any(map(is_partitioned, model.parameters())):
        # The processes of a sharded replica gather weights from each other, so each goes on until all have ended.
        settings = {**settings, "synced_gpus": True}
    if not model.config.is_encoder_decoder:
        with processes.one_way():
            completed: torch.Tensor = model.generate(input_ids=ids, attention_mask=mask, **settings)
        return completed[:, ids.shape[1] :]
    # An encoder counts positions from the first column, so the padding goes to the right, as in training.
    order = (1 - mask).argsort(dim=1, stable=True)
    # A target ends with EOS, so it needs no stop strings. T5 has no token for a line break, and would refuse that one.
    settings = {name: value for name, value in settings.items() if name not in ("stop_strings", "tokenizer")}
    # A checkpoint's generation defaults (BART: summaries of at least 56 tokens) would hide what the model has learned.
    settings = {"min_length": 0, "no_repeat_ngram_size": 0, **settings}
    with quiet():
        decoded: torch.Tensor = model.generate(
            input_ids=ids.gather(1, order), attention_mask=mask.gather(1, order), **settings
        )
    return decoded[:, 1:]
