"""Whether a model can read rows with a shared prefix as a tree."""

from __future__ import annotations

import logging
from functools import partial

import torch

from zoray.model.forward.batch import Batch
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.packing import PackedLoss, differ_by_rounding, has_only_attention, last_row, reads_plain_text
from zoray.model.forward.self_check.questions import Question, on_all_shards
from zoray.model.forward.self_check.trials import is_hardware_error
from zoray.shards.sweeps import Sweeps

_TOKENS = 9
_SHARED = 3


def ask_tree(losses: object, batch: Batch, memory: Sweeps) -> Question[bool]:
    """Return whether a row gets the output that it gets alone, whatever branches off before its own tokens."""
    if not (isinstance(losses, ModelLoss) and reads_plain_text(losses, batch)):
        return False
    if "position_ids" not in losses.accepted or not has_only_attention(losses.model):
        return False
    text = batch["input_ids"][0].repeat(_TOKENS)[:_TOKENS]  # on made-up tokens, a model can magnify rounding errors
    tokens = text.repeat(3, 1)
    for row, shift in enumerate((1, 2)):  # two other rows, which branch off at the same place
        own = text[_SHARED:]
        tokens[row, _SHARED:] = torch.where(own >= shift, own - shift, own + shift)

    tree = PackedLoss.of(losses, shares=True)
    forwards = [partial(last_row, losses, tokens[2:]), *(partial(last_row, tree, tokens[[k, 2]]) for k in (0, 1))]
    try:
        alone, one, other = yield forwards
    except Exception as error:  # whatever a model may do with inputs that it does not expect
        if is_hardware_error(error):
            raise
        return False
    # Only equal bits rule out a small leak. A mixture of experts can fail without one: other rows change the number of
    # tokens that an expert gets, and with some kernels its rounding.
    follows = on_all_shards(memory, torch.equal(one, other) and differ_by_rounding(one, alone, alone.dtype))
    if not follows:
        logging.getLogger(__name__).warning(
            "a shared prefix is computed for each row: in the self-check, sharing it changed this model's outputs"
        )
    return follows
