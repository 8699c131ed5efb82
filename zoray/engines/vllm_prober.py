"""The passes and evaluations of a replica whose model runs in vLLM."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from zoray.directions.random_signs import Directions
from zoray.engines.vllm_server import VllmServer
from zoray.forward.loss import Batch, RowLosses, count_rows, joined, parted
from zoray.forward.slots import Point, Slots
from zoray.methods.step import MeanLoss
from zoray.trainables.adapter_files import save_adapter


class VllmProber:
    """Does the same as `zoray.forward.prober.Prober`, with answers from vLLM.

    Args:
        model: with LoRA or subspace adapters, the only trained parameters.
        directions: of the run.
        objective: writes no answers itself; it rates them.
        server: of the base model.
    """

    def __init__(self, model: nn.Module, directions: Directions, objective: Any, server: VllmServer) -> None:
        named = dict(model.named_parameters())
        self._specs = {named[spec.name]: spec for spec in directions.layout.specs}
        self._model, self._slots = model, Slots(directions)
        self._objective, self._server = objective, server

    def losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """The negative rewards at each point, on its own batch."""
        batch, sizes = joined(batches), [count_rows(each) for each in batches]
        found = self._answered(points, batches, epsilon, batch).split(sizes)
        minimised = [self._objective.minimised(*each) for each in zip(found, parted(batch, sizes), strict=True)]
        return [MeanLoss(each.mean(), each.noise()) for each in minimised]

    def evaluate(self, batch: Batch) -> RowLosses:
        """The negative rewards at theta."""
        return self._answered([((0, 0), 0)], [batch], 0.0, batch)

    def _answered(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float, batch: Batch) -> RowLosses:
        folders = [self._write_adapter(number, point, epsilon) for number, point in enumerate(points)]
        rows = [
            (number, tokens[mask.bool()].tolist(), int(draw))
            for number, each in enumerate(batches)
            for tokens, mask, draw in zip(each["prompt_ids"], each["prompt_mask"], each["draws"], strict=True)
        ]
        answers, tokens = self._server.write(folders, rows)
        self._objective.write.tokens += tokens
        found: RowLosses = self._objective.rated(answers, batch)
        return found

    def _write_adapter(self, number: int, point: Point, epsilon: float) -> Path:
        """The files of the adapter at a point."""
        self._slots.write([point], epsilon, 1, torch.device("cpu"))
        with self._slots.applied(self._specs):
            return save_adapter(self._model, self._server.folder / str(number))
