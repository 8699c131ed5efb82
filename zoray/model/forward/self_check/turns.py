"""Whether a model's forwards can take turns at its blocks (see `zoray.shards.turns`)."""

from __future__ import annotations

import logging
import sys
from functools import partial
from typing import Any

import torch

from zoray.errors import reason
from zoray.model.forward.batch import Batch, resize_batch
from zoray.model.forward.prober import Losses
from zoray.model.forward.self_check.questions import Forwards, on_all_shards
from zoray.model.forward.self_check.trials import is_hardware_error
from zoray.shards.sweeps import Sweeps
from zoray.shards.turns import take_turns


@torch.no_grad()
def try_turns(memory: Sweeps, losses: Losses, batch: Batch, beside: Forwards = ()) -> list[Any]:
    """Settle a store's `takes_turns`. It fails for a model that keeps a forward's tensors in its own attributes.

    Args:
        beside: Further forwards, which share the trial's sweep if it succeeds. Their results are returned.
    """
    if memory.takes_turns is not None:
        return memory.sweep_alike(beside)
    compared = partial(losses, resize_batch(batch, 1))
    other = partial(losses, _shorter(resize_batch(batch, 2)))
    # In the middle, it gets wrong tensors whether the model keeps those of the first forward or of the last.
    forwards: Forwards = [other, compared, *beside, other]
    try:
        expected = compared().sums
        _, actual, *results, _ = take_turns(forwards, sys.maxsize)
        fault = "" if torch.equal(actual.sums, expected) else "they get other losses than alone"
    except Exception as error:  # whatever a model may do with the tensors of another forward
        if is_hardware_error(error):
            raise
        fault = reason(error)
    memory.takes_turns = on_all_shards(memory, not fault)
    if fault:
        text = "each forward brings the weights anew, which is slow: two cannot take turns in this model (%s)"
        logging.getLogger(__name__).warning(text, fault)
    return results if memory.takes_turns else memory.sweep_alike(beside)


def _shorter(batch: Batch) -> Batch:
    """Return a batch without its first token, so that masks and positions differ from those of the whole one."""
    tokens = batch.get("input_ids")
    if tokens is None or tokens.shape[-1] <= 2:
        return batch
    of_tokens = {name for name, tensor in batch.items() if tensor.shape == tokens.shape} - {"words"}
    return {**batch, **{name: batch[name][:, 1:].contiguous() for name in of_tokens}}
