"""Starts a new classification head from a linear probe on the frozen model (Kumar et al. 2022, arXiv 2202.10054).

A random head sends noise into all that is trained below it, and a short run never recovers. So one replica computes
the features that `trainable: head` would, and solves that probe's regression. The run's core.safetensors keeps the
result beside the trainable's own tensors. With hidden data no row may shape that file, and the head starts at zero.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import torch
from safetensors.torch import load, save
from torch import nn

from zoray.data.base import Task
from zoray.errors import DataError
from zoray.ledger.header import Prepared
from zoray.model.forward.model_loss import has_multiple_labels
from zoray.model.weights.new_head import fitted_rows, new_head, start_at
from zoray.schema import RunConfig
from zoray.schema.head_start import PROBE_ROWS, head_start
from zoray.schema.traits import Trait
from zoray.shards.sweeps import Sweeps
from zoray.step.batches import Batches
from zoray.step.trainables.calibrated_layers import without_head_adapter
from zoray.step.trainables.linear_probe import EXAMPLES_PREFIX, standardized
from zoray.step.trainables.probe_whitening import probe_tensors, solve

_WEIGHT = "head_start.weight"
_ROWS = "head_start.rows"

Tensors = dict[str, torch.Tensor]


def needs_probe(config: RunConfig, model: nn.Module) -> bool:
    """Return whether `fit_head` is due for a run's loaded model."""
    return head_start(config) == "probe" and new_head(model) is not None


def fit_head(config: RunConfig, model: nn.Module, task: Task[Any], store: Sweeps) -> Tensors:
    """Return the probe's tensors for the run's file. All processes of the store must call it, and divide the rows.

    Raises:
        ModelError: The model's hidden states are not finite.
    """
    head = new_head(model)
    assert head is not None
    rows = min(task.train_size, PROBE_ROWS)
    # Training comes to these rows last. Those that the probe has fitted have little left to teach.
    ids = task.following(config.seed, task.train_size - rows, rows)
    batches = Batches(config, task, str(head.weight.device)).of_examples(ids)
    try:
        with without_head_adapter(model):
            probe = probe_tensors(model, task, batches, store)
    except DataError:
        logging.getLogger(__name__).warning("the new head starts at zero: all training rows have the same features")
        return {_WEIGHT: torch.zeros(head.out_features, head.in_features), _ROWS: torch.tensor(0)}
    zero = torch.zeros_like(probe[EXAMPLES_PREFIX + "logits"])  # the probe replaces the random head
    whitened = solve(probe, zero, has_multiple_labels(model), task.objective.class_weights)
    scaling = standardized(torch.eye(len(probe["mean"])), probe["mean"], probe["along"], probe["across"])
    weight = (whitened @ probe["whitening"] @ scaling.t()).contiguous()
    return {_WEIGHT: store.from_all(weight)[0], _ROWS: torch.tensor(rows)}  # shards may be on unlike machines


def start_head(config: RunConfig, model: nn.Module, tensors: Mapping[str, torch.Tensor]) -> None:
    """Give a loaded model's new head the weights of step 0, given the tensors of `fit_head` if the run has any."""
    head = new_head(model)
    if head is not None and tensors:
        start_at(head, tensors[_WEIGHT], int(tensors[_ROWS]))
    elif head is not None and head_start(config) == "zero":
        start_at(head)


def join_file(own: bytes, tensors: Tensors) -> bytes:
    """Return the run's core.safetensors, from the trainable's own file and the tensors of `fit_head`."""
    return save((load(own) if own else {}) | tensors) if tensors else own


def split_file(file: bytes) -> tuple[bytes, Tensors]:
    """Undo `join_file`."""
    index = file[: 8 + int.from_bytes(file[:8], "little")]  # a damaged file gets the trainable's own error
    if f'"{_ROWS}"'.encode() not in index:
        return file, {}
    own = load(file)
    tensors = {name: own.pop(name) for name in (_WEIGHT, _ROWS)}
    return save(own) if own else b"", tensors


def recorded_start(config: RunConfig, model: nn.Module) -> Prepared:
    """Return what the ledger's header says of a replica's head."""
    head = new_head(model)
    if head is None or Trait.SEEDED_HEAD in config.traits:
        return {}
    rows = fitted_rows(head)
    return {"new_head": {"start": "seed" if rows is None else "probe" if rows else "zero", "rows": rows or 0}}
