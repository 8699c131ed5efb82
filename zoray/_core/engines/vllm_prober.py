"""The passes and evaluations of a replica whose model runs in vLLM."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from zoray._core.directions import Directions
from zoray._core.engines.vllm_server import VllmServer
from zoray._core.forward.batch import Batch, count_rows, join_batches, split_batch
from zoray._core.forward.loss import RowLosses
from zoray._core.forward.slots import Point, Slots
from zoray._core.methods.probes import MeanLoss
from zoray._core.trainables.adapter_files import save_adapter


class VllmProber:
    """Does the same as `zoray._core.forward.prober.Prober`, with completions from vLLM.

    Args:
        model: has LoRA or subspace adapters as its only trained parameters.
        directions: generates the run's directions.
        objective: computes the rewards of the completions.
        server: serves the base model.
    """

    def __init__(self, model: nn.Module, directions: Directions, objective: Any, server: VllmServer) -> None:
        named = dict(model.named_parameters())
        self._specs = {named[spec.name]: spec for spec in directions.layout.specs}
        self._model = model
        self._slots = Slots(directions)
        self._objective = objective
        self._server = server

    def losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the negative rewards at each point, on its own batch."""
        all_rows = join_batches(batches)
        sizes = [count_rows(batch) for batch in batches]
        losses_by_point = self._generate_and_score(points, batches, epsilon, all_rows).split(sizes)
        means = []
        for losses, batch in zip(losses_by_point, split_batch(all_rows, sizes), strict=True):
            minimized = self._objective.minimized(losses, batch)
            means.append(MeanLoss(minimized.mean(), minimized.noise()))
        return means

    def evaluate(self, batch: Batch) -> RowLosses:
        """Return the negative rewards at the unperturbed weights."""
        unperturbed = ((0, 0), 0)  # any direction, with the sign 0
        return self._generate_and_score([unperturbed], [batch], 0.0, batch)

    def _generate_and_score(
        self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float, all_rows: Batch
    ) -> RowLosses:
        """Return the negative reward of every row. Each batch is completed with the adapter at its point."""
        folders = [self._write_adapter(number, point, epsilon) for number, point in enumerate(points)]
        requests = []
        for number, batch in enumerate(batches):
            for ids, mask, seed in zip(batch["prompt_ids"], batch["prompt_mask"], batch["draws"], strict=True):
                requests.append((number, ids[mask.bool()].tolist(), int(seed)))
        completions = self._server.completions(folders, requests, self._objective.generator, self._model)
        losses: RowLosses = self._objective.losses_of(completions, all_rows)
        return losses

    def _write_adapter(self, number: int, point: Point, epsilon: float) -> Path:
        """Save the adapter as it is at a point, and return its folder."""
        self._slots.write([point], epsilon, 1, torch.device("cpu"))
        with self._slots.applied(self._specs):
            return save_adapter(self._model, self._server.folder / str(number))
