"""Whether a model can generate on the cache, and up to which length."""

from __future__ import annotations

import inspect
import math
from typing import Any

import torch

from zoray.errors import reason
from zoray.generation.cache import NO_SLOTS, Cache, pages_for
from zoray.generation.forward import Span, lay_out, logits_of
from zoray.generation.sampler import Draws
from zoray.model.forward.batch import Batch
from zoray.model.forward.packing import (
    OTHER_LAYERS,
    OTHER_OUTPUTS,
    differ_by_rounding,
    has_only_attention,
    refuse_packing,
)
from zoray.model.forward.self_check.questions import on_all_shards
from zoray.model.forward.self_check.trials import is_hardware_error
from zoray.shards.process_group import processes_of

_TOKENS = 8
_SHARED = 3
_ROWS = 3


def follows_trees(model: Any, batch: Batch, lanes: int = 0) -> bool:
    """Return whether a row gets the logits on the cache, beside others, that it gets alone. Warn if not.

    Args:
        lanes: The number of rows that each forward must have, or 0.
    """
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    if not {"position_ids", "logits_to_keep"} <= inspect.signature(base.forward).parameters.keys():
        return refuse_packing(model, "its forward does not take position_ids and logits_to_keep")
    if not has_only_attention(model):
        return refuse_packing(model, OTHER_LAYERS)
    text = batch["input_ids"][0].repeat(_TOKENS)[:_TOKENS]  # on made-up tokens, a model can magnify rounding errors
    alone = model(input_ids=text.expand(max(1, lanes), -1), use_cache=False, logits_to_keep=1).logits[-1, -1]
    cache = Cache(model, text.device, pages_for(lanes or _ROWS, _SHARED + _TOKENS))
    try:
        logits = _beside_others(model, cache, text.tolist(), lanes)
    except Exception as error:  # whatever a model may do with inputs that it does not expect
        if is_hardware_error(error):
            raise
        return refuse_packing(model, f"the self-check has failed: {reason(error)}")
    layers = getattr(model.config.get_text_config(), "num_hidden_layers", math.inf)
    processes = processes_of(model)
    if sum(processes.with_others([len(cache.layers)])) < layers:  # rounding could hide what another kind carries
        return refuse_packing(model, "not all of its layers use the `sdpa` attention of transformers")
    is_equal = differ_by_rounding(logits, alone, model.dtype)
    return on_all_shards(processes, is_equal) or refuse_packing(model, OTHER_OUTPUTS)


def longest_row(model: Any) -> float:
    """Return the length up to which each token attends to all before it, whatever the other rows are."""
    settings = model.config.get_text_config()
    limits = [getattr(settings, name, None) for name in ("sliding_window", "attention_chunk_size", "floor_scale")]
    rope = getattr(settings, "rope_parameters", None) or {}
    if rope.get("rope_type") == "longrope":  # beyond it, the longest row changes the frequencies of all
        limits.append(rope.get("original_max_position_embeddings"))
    return float(min(filter(None, limits), default=math.inf))


def _beside_others(model: Any, cache: Cache, text: list[int], lanes: int) -> torch.Tensor:
    """Return the logits behind a text, from a forward of its prompt and one of its last token."""
    other = text[:_SHARED] + [token // 2 for token in text]
    prompts = []
    last_tokens = []
    shared = NO_SLOTS
    for tokens in [*[other] * ((lanes or _ROWS) - 1), text]:
        slots = cache.extended(cache.shared(shared), len(tokens))
        prompts.append(Span(tokens[len(shared) : -1], slots[: len(tokens) - 1]))
        last_tokens.append(Span(tokens[-1:], slots[: len(tokens)]))
        shared = slots[: 0 if lanes else _SHARED]
    logits_of(model, cache, lay_out(cache, prompts, Draws(), bool(lanes)))
    return logits_of(model, cache, lay_out(cache, last_tokens, Draws(), bool(lanes)))[-1]
