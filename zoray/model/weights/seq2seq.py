"""Encoder-decoder models (BART, T5): the encoder reads a source, and the decoder learns a target.

Importing this module needs no torch.

With SPSA on all weights, T5 cannot run several directions in one batch, because all rows share its position bias.
"""

from __future__ import annotations

from zoray.errors import ModelError
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import find, read_config
from zoray.schema.conflicts import check_model_conflicts
from zoray.schema.features import ENCODER_DECODER
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.traits import Trait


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
