"""Encoder-decoder models (BART, T5): the encoder reads a source, and the decoder learns a target.

Importing this module needs no torch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zoray.errors import ConfigError, ModelError
from zoray.models.source import find, quiet, read_config
from zoray.schema import RunConfig

if TYPE_CHECKING:
    import torch


def is_seq2seq(config: RunConfig) -> bool:
    """Whether the run trains an encoder and a decoder on pairs of texts.

    False if the model cannot be read: loading it says why.
    """
    if config.task.architecture != "causal" or config.model_rules == 1:
        return False
    try:
        settings = read_config(config)
    except ModelError:
        return False
    classes = settings.get("architectures") or [""]
    if "is_encoder_decoder" in settings or classes[0].endswith(("ForCausalLM", "LMHeadModel")):
        return bool(settings.get("is_encoder_decoder"))
    from transformers import AutoConfig  # slow, but knows the default of each type of model

    try:
        with quiet():
            return bool(AutoConfig.from_pretrained(**find(config, weights=False)).is_encoder_decoder)
    except (OSError, ValueError):
        return False


def check_seq2seq(config: RunConfig) -> None:
    """Raise ConfigError for what only works with a decoder-only model."""
    task = config.task
    to_generation = "Use task.kind generation, with objective f1."
    to_lora = "Set trainable to full, or to {lora: {r: 8}}."
    unsupported = {
        "task.kind": (not task.has_targets, f"task.kind {task.kind}", to_generation),
        "trainable": (not config.trainable_rule.takes_seq2seq, f"trainable {config.trainable_name}", to_lora),
        "layers": (config.layers is not None, "the key layers", "Leave it out."),
    }
    for key, (used, feature, advice) in unsupported.items():
        if used:
            what = f"{config.model} is an encoder-decoder model, and only decoder-only models work with {feature}."
            raise ConfigError(what, where=key, advice=advice)


def generate(model: Any, ids: torch.Tensor, mask: torch.Tensor, **settings: Any) -> torch.Tensor:
    """The tokens that a model of either kind generates for left-padded prompts, without the prompts.

    Args:
        settings: of `model.generate`.
    """
    from zoray.memory.partitioned import is_partitioned  # `zoray preview` imports this module without torch

    if any(map(is_partitioned, model.parameters())):
        # The processes of a sharded replica gather weights from each other, so each goes on until all have ended.
        settings = {**settings, "synced_gpus": True}
    if not model.config.is_encoder_decoder:
        completed: torch.Tensor = model.generate(input_ids=ids, attention_mask=mask, **settings)
        return completed[:, ids.shape[1] :]
    # An encoder counts positions from the first column, so the padding goes to the right, as in training.
    order = (1 - mask).argsort(dim=1, stable=True)
    # A target ends with the end token. T5 has no token for a line break, and would refuse it as a stop.
    settings = {name: value for name, value in settings.items() if name not in ("stop_strings", "tokenizer")}
    # What a checkpoint has for its own task (BART: summaries of at least 56 tokens) would hide what it has learned.
    settings = {"min_length": 0, "no_repeat_ngram_size": 0, **settings}
    with quiet():
        decoded: torch.Tensor = model.generate(
            input_ids=ids.gather(1, order), attention_mask=mask.gather(1, order), **settings
        )
    return decoded[:, 1:]
