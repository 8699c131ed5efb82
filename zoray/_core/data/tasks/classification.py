"""Classification of a text, or of a pair of texts, with a new head."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import torch

from zoray._core.data.base import Task
from zoray._core.data.class_labels.classes import read_classes
from zoray._core.data.encoders.classification import encode_texts
from zoray._core.data.examples import Examples
from zoray._core.data.source import Row
from zoray._core.data.tokens import Example
from zoray._core.forward.batch import Batch
from zoray._core.schema import (
    ClassificationTask,
    RunConfig,
)

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class Classification(Task[ClassificationTask]):
    """`kind: classification` without a prompt. `zoray._core.data.class_labels` numbers the classes."""

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        self.classes = read_classes(config)
        self.num_labels = self.classes.count
        self.id2label = self.classes.id2label
        super().__init__(config, tokenizer)
        self.warnings.extend(self.classes.warnings)

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Return the tokens, their types for pairs of texts, and the number of the class."""
        return encode_texts(self.settings, self.tokenizer, self.classes, rows)

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return the tokens with one label per row, or with `multi_label` a 0.0 or 1.0 for each class."""
        batch = self.padded(examples.lists("tokens", ids), torch.zeros(len(ids)))
        if len(examples.column("types")):
            batch = {**batch, "token_type_ids": self.pad(examples.lists("types", ids), 0)}
        if not self.settings.multi_label:
            return {**batch, "labels": examples.integers("label", ids)}
        labels = torch.zeros(len(ids), self.classes.count, dtype=torch.float32)
        for row, numbers in zip(labels, examples.lists("label", ids), strict=True):
            row[numbers.long()] = 1.0
        return {**batch, "labels": labels}
