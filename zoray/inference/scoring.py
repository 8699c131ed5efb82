"""The scores of classes, label words and choices. Rows with a shared prefix run as a tree, and others by length."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from zoray.inference.network import Network
from zoray.inference.questions import Question, Reading
from zoray.model.forward.batch import IGNORED, at_masks
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.packed_rows import RowTree
from zoray.model.forward.shared_prefixes import common_length
from zoray.system.devices import upload

_CPU_TOKENS = 1024
_GPU_TOKENS = 8192
"""Tokens of a batch. On a CPU, more would no longer fit into its caches."""

_CPU_PADDING = 32
_GPU_PADDING = 1024
"""Padding that costs about as much as another forward: a CPU reads the weights again, and a GPU waits for its host."""

_MOST_LOGITS = 512
"""Positions of a batch that have all their logits."""

_MOST_KEYS = 1 << 14
"""Tokens of a batch with its shared prefix, of which a probe copies the keys for each row."""


class Scorer:
    """Scores the questions of one kind of form.

    Args:
        padding: Id of the pad token.
    """

    def __init__(self, network: Network, kind: str, padding: int) -> None:
        self._network = network
        self._kind = kind
        self._padding = padding
        self._forward = ModelLoss(network.model)
        self._tokens = _CPU_TOKENS if network.device.type == "cpu" else _GPU_TOKENS
        self._most_padding = _CPU_PADDING if network.device.type == "cpu" else _GPU_PADDING

    def scores(self, questions: Sequence[Question]) -> list[torch.Tensor]:
        """Return each question's logits of its classes, or the mean log-likelihoods of its choices, on the CPU."""
        readings = [reading for question in questions for reading in question.readings]
        packs = self._kind == "choices" and not self._network.probe
        limit = self._network.packed_length if packs else 0
        short = [index for index, reading in enumerate(readings) if len(reading.tokens) <= limit]
        long = [index for index, reading in enumerate(readings) if len(reading.tokens) > limit]
        values: dict[int, torch.Tensor] = {}
        with self._network.running():
            for batch in self._trees(readings, short):
                values.update(zip(batch, self._of_tree([readings[index] for index in batch]), strict=True))
            for batch in self._by_length(readings, long):
                values.update(zip(batch, self._of_padded([readings[index] for index in batch]), strict=True))
        ordered = (values[index] for index in range(len(readings)))
        groups = (list(islice(ordered, len(question.readings))) for question in questions)
        return [group[0] if len(group) == 1 else torch.stack([one.mean() for one in group]) for group in groups]

    def _trees(self, readings: Sequence[Reading], indices: list[int]) -> Iterator[list[int]]:
        """Yield batches of rows that begin alike. A long prefix gets more rows, since each batch computes it."""
        batch: list[int] = []
        tokens = logits = 0
        for index in sorted(indices, key=lambda index: readings[index].tokens):
            reading = readings[index]
            shared = common_length(readings[batch[-1]].tokens, reading.tokens) if batch else 0
            scored = len({position for position in reading.positions if position >= shared})
            is_full = tokens + len(reading.tokens) - shared > self._tokens + 4 * shared
            if batch and (is_full or logits + scored > _MOST_LOGITS):
                yield batch
                batch = []
                tokens = logits = shared = 0
            batch.append(index)
            tokens += len(reading.tokens) - shared
            logits += scored
        if batch:
            yield batch

    def _by_length(self, readings: Sequence[Reading], indices: list[int]) -> Iterator[list[int]]:
        """Yield batches of rows of like length, the longest first."""
        rows = [readings[index].tokens for index in indices]
        is_cached = rows and self._network.probe and self._kind == "choices"
        shared = common_length(min(rows), max(rows)) if is_cached else 0
        batch: list[int] = []
        padding = logits = 0
        for index in sorted(indices, key=lambda index: -len(readings[index].tokens)):
            reading = readings[index]
            width = len(readings[batch[0] if batch else index].tokens)
            padding += width - len(reading.tokens)
            logits += len(set(reading.positions))
            count = len(batch) + 1
            is_full = count * (width - shared) > self._tokens or count * width > _MOST_KEYS or logits > _MOST_LOGITS
            if batch and (is_full or padding > self._most_padding):
                yield batch
                batch = []
                padding = 0
                logits = len(set(reading.positions))
            batch.append(index)
        if batch:
            yield batch

    def _of_tree(self, readings: Sequence[Reading]) -> Sequence[torch.Tensor]:
        device = self._network.device
        tree = RowTree([reading.tokens for reading in readings])
        paths = tree.paths(max(len(reading.tokens) for reading in readings)).to(device)
        nodes, places = torch.unique(paths[self._pairs(readings)], return_inverse=True)
        logits = self._network.model(**tree.on(device).inputs(), use_cache=False, logits_to_keep=nodes).logits[0]
        return self._at_targets(logits, places, readings)

    def _of_padded(self, readings: Sequence[Reading]) -> Sequence[torch.Tensor]:
        if self._network.probe:
            return self._of_probe(readings)
        batch = self._inputs([reading.tokens for reading in readings])
        if self._kind == "head":
            batch |= self._types(readings) | self._no_labels(readings)
            return list(self._forward.run(batch).logits.float().cpu())
        if self._network.is_seq2seq:
            batch["labels"] = self._padded([reading.targets for reading in readings], IGNORED)
        else:
            batch["labels"] = batch["input_ids"]
        rows, positions = self._pairs(readings)
        width = batch["labels"].shape[1]
        wanted, places = torch.unique(rows * width + positions, return_inverse=True)
        return self._at_targets(self._logits_at(batch, wanted), places, readings)

    def _logits_at(self, batch: dict[str, torch.Tensor], wanted: torch.Tensor) -> torch.Tensor:
        """Return the logits at some places of the flattened batch. The head computes no others, if it can be told."""
        is_selected = False

        def select(_: Any, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
            nonlocal is_selected
            is_selected = len(inputs) == 1 and inputs[0].shape[:-1] == batch["labels"].shape
            return (inputs[0].flatten(0, 1)[wanted][None],) if is_selected else inputs

        head = self._network.model.get_output_embeddings() or torch.nn.Identity()
        with head.register_forward_pre_hook(select):
            logits: torch.Tensor = self._forward.run(batch).logits
        return logits[0] if is_selected else logits.flatten(0, 1)[wanted]

    def _of_probe(self, readings: Sequence[Reading]) -> Sequence[torch.Tensor]:
        """Return the probe's logits. It finds its position by the batch's labels, whatever their values."""
        probe = self._network.probe
        assert probe is not None
        if self._kind == "head":
            batch = self._inputs([one.tokens for one in readings]) | self._types(readings) | self._no_labels(readings)
        else:
            rows = torch.arange(len(readings), device=self._network.device)
            positions = upload([reading.positions[0] for reading in readings], rows.device)
            if self._kind == "masked":
                batch = self._inputs([reading.tokens for reading in readings])
                batch |= at_masks(batch["input_ids"], positions, torch.zeros_like(rows))
            else:
                batch = self._inputs([(*reading.tokens, reading.targets[0]) for reading in readings])
                batch["labels"] = torch.full_like(batch["input_ids"], IGNORED)
                batch["labels"][rows, positions + 1] = 0
        features = probe.read(batch)
        return list(probe(features["hidden"], features["logits"]).float().cpu())

    def _at_targets(
        self, logits: torch.Tensor, places: torch.Tensor, readings: Sequence[Reading]
    ) -> Sequence[torch.Tensor]:
        """Return the log-probabilities of each reading's targets. `places` has each target's row of the logits."""
        targets = upload([target for reading in readings for target in reading.targets], logits.device)
        logits = logits.float()
        values = logits[places, targets] - logits.logsumexp(1)[places]
        return torch.split(values.cpu(), [len(reading.targets) for reading in readings])

    def _pairs(self, readings: Sequence[Reading]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the row and the position of each target."""
        rows = [row for row, reading in enumerate(readings) for _ in reading.positions]
        positions = [position for reading in readings for position in reading.positions]
        return upload(rows, self._network.device), upload(positions, self._network.device)

    def _inputs(self, rows: Sequence[Sequence[int]]) -> dict[str, torch.Tensor]:
        mask = self._padded([[1] * len(row) for row in rows], 0)
        return {"input_ids": self._padded(rows, self._padding), "attention_mask": mask}

    def _types(self, readings: Sequence[Reading]) -> dict[str, torch.Tensor]:
        return {"token_type_ids": self._padded([reading.types for reading in readings], 0)} if readings[0].types else {}

    def _no_labels(self, readings: Sequence[Reading]) -> dict[str, torch.Tensor]:
        """Return any classes. The forwards of training tell the kind of a batch by them."""
        return {"labels": torch.zeros(len(readings), dtype=torch.int64, device=self._network.device)}

    def _padded(self, rows: Sequence[Sequence[int]], value: int) -> torch.Tensor:
        return pad_sequence([torch.tensor(row) for row in rows], True, value).to(self._network.device)
