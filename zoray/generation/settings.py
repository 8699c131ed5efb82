"""The settings of generation_config.json that change a greedy completion, each with the value that turns it off.

Only transformers' `generate` follows them. Importing this module needs no torch.
"""

from __future__ import annotations

from typing import Any

ALWAYS_OFF = {"repetition_penalty": 1.0, "num_beams": 1}

OFF_WITH_ENCODER = {"min_length": 0, "no_repeat_ngram_size": 0}
"""A checkpoint's defaults (BART: summaries of at least 56 tokens) would hide what the model has learned."""

OFF_IN_SAMPLERS = OFF_WITH_ENCODER | {
    "encoder_repetition_penalty": 1.0,
    "encoder_no_repeat_ngram_size": 0,
    "min_new_tokens": 0,
    "guidance_scale": 1.0,
    **dict.fromkeys(("bad_words_ids", "sequence_bias", "suppress_tokens", "begin_suppress_tokens")),
    **dict.fromkeys(("forced_bos_token_id", "forced_eos_token_id", "exponential_decay_length_penalty")),
}
"""Those that a policy gradient and vLLM generate without."""

FORCED_END = "forced_eos_token_id"
"""The setting that nothing follows. BART's would make a completion that is cut look whole."""


def needs_transformers(model: Any) -> bool:
    """Return whether a loaded model has an encoder, or a setting that is followed where it is not turned off."""
    given = {name: getattr(model.generation_config, name, None) for name in OFF_IN_SAMPLERS.keys() - {FORCED_END}}
    has_setting = any(value not in (None, OFF_IN_SAMPLERS[name], []) for name, value in given.items())
    return bool(model.config.is_encoder_decoder) or has_setting
