"""`kind: causal_lm`, and the batches of any task whose examples are tokens with spans to learn."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest

import torch

from zoray._core.data.base import Task
from zoray._core.data.examples import Examples
from zoray._core.forward.batch import IGNORED, Batch
from zoray._core.schema.tasks import TaskSection


class CausalLM(Task[TaskSection]):
    """`kind: causal_lm`. Labels are the tokens themselves; the loss shifts them, as in `transformers`."""

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return the tokens, with labels where the loss is on them."""
        # Of each example, the positions where the loss starts, ends, starts again, and so on.
        boundaries = [row.tolist() for row in examples.lists("start", ids)]
        batch = self.padded(examples.lists("tokens", ids), torch.tensor([row[0] for row in boundaries]))
        for labels, row in zip(batch["labels"], boundaries, strict=True):
            for end, start in zip_longest(row[1::2], row[2::2]):  # between the assistant's turns
                labels[end:start] = IGNORED
        return batch
