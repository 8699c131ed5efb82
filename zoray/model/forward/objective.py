"""What SPSA minimizes and evaluations measure: the loss of each example, or a score of the model's outputs.

An objective belongs to a task. It starts from the model's losses of rows (`model_loss`, or a user's `LossFunction`). A
backward pass gives its losses of examples to a `zoray.Loss`, which makes one scalar of them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pkgutil import resolve_name
from typing import Any, Protocol

import torch
from torch import nn

from zoray.ledger.evaluation import CompletionReport
from zoray.model.forward.batch import Batch, are_tokens, batch_device
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.score import ACCURACY, F1, Score
from zoray.shards.sweeps import Sweeps, is_discarded
from zoray.system.transfers import on_host, upload_all

Losses = Callable[[], RowLosses]
"""A function that runs the model, and returns the losses of the batch's rows."""

_WEIGHTS = "_class_weights"
_ROWS = "_rows_of_candidates"
"""Names of what `Objective.answers` adds to a batch, because a replay cannot upload it."""


class Objective:
    """The loss of each row. With a `score`, probes maximize that instead."""

    generates = False
    """Whether passes generate text, token by token."""

    classifies = False
    """Whether all examples choose between the same classes, by which evaluations then count."""

    class_weights: torch.Tensor | None = None
    """Factor of each class's examples in training, float64 (classes,). Evaluations are not weighted."""

    def __init__(self, score: Score | None = None) -> None:
        self.score = score

    @property
    def identity(self) -> str:
        """Return a name for the objective, by which replicas check that they minimize the same thing."""
        return "loss" if self.score is None else self.score.identity or self.score.name

    @property
    def needs_logits(self) -> bool:
        return self.score is not None and self.score.function is not None

    @property
    def has_own_evaluation(self) -> bool:
        """Return whether an evaluation does more with the model than compute its losses, such as generating."""
        return type(self).evaluate is not Objective.evaluate

    @property
    def is_by_example(self) -> bool:
        """Return whether `minimized` gives each example the same cost in any batch, so that points can share a call."""
        return self.score is None and type(self) in (Objective, Candidates, Text)

    @property
    def reads_only_answers(self) -> bool:
        """Return whether `answers` is known to hold, which the objective of a user's task need not."""
        return type(self).by_example in (Objective.by_example, Candidates.by_example)

    def answers(self, batch: Batch) -> Batch:
        """Return all that `by_example` and `weighted` read of a batch. No shape depends on the length of a row."""
        answers = {name: batch[name] for name in ("words", "right", "correct") if name in batch}
        if not are_tokens(batch["labels"]):
            answers["labels"] = batch["labels"]
        if self.class_weights is not None:
            (answers[_WEIGHTS],) = upload_all([self.class_weights], batch_device(batch))
        return answers

    def use_store(self, store: Sweeps) -> None:
        """Take note of the processes that run the model."""

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Run the model for a probe."""
        return losses()

    def idle(self, model: nn.Module, batch: Batch, losses: Losses) -> None:
        """Run the model as `forward` does, for a shard that only keeps up with the others."""
        self.forward(model, batch, losses)

    def minimized(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Return what a probe minimizes, for each example; the losses are those of one point."""
        by_example = self.by_example(losses, batch)
        if self.score is None:
            return self.weighted(by_example, batch)
        used = by_example.counts > 0
        cost = self.score.maximum - self._values(self.score, by_example, batch)
        return self.weighted(RowLosses(cost.to(used.device) * used, used.long()), batch)

    def weighted(self, by_example: RowLosses, batch: Batch) -> RowLosses:
        """Return the losses of examples, each times its class's weight. It is the same in any batch or part of one."""
        if self.class_weights is None:
            return by_example
        sums = by_example.sums
        classes = self.score_batch(batch)["labels"].to(sums.device).clamp(min=0)  # an ignored row's loss is 0
        weights = batch[_WEIGHTS] if _WEIGHTS in batch else upload_all([self.class_weights], sums.device)[0]
        return replace(by_example, sums=sums * weights.to(sums.dtype)[classes])

    def compared(self, costs: Sequence[RowLosses], batches: Sequence[Batch]) -> Sequence[RowLosses]:
        """Return the final costs of a pass's points, from what `minimized` has returned for all of them."""
        return costs

    def evaluate(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Return the losses of an evaluation, and the values of the user's score function."""
        by_example = self.by_example(losses(), batch)
        if self.classifies:
            by_example = replace(by_example, classes=self.score_batch(batch)["labels"])
        if self.score is None or self.score.function is None:
            return _without_tokens(by_example)
        return _without_tokens(replace(by_example, scores=self._values(self.score, by_example, batch)))

    def by_example(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Return the losses of examples, from those of rows."""
        return losses

    def report(self) -> CompletionReport | None:
        """Return what has become of a reward task's completions since the last call."""
        return None

    def score_batch(self, batch: Batch) -> Mapping[str, Any]:
        """Return what a score function is given as the batch."""
        return batch

    def take_statistics(self) -> tuple[float, ...]:
        """Return `PassResult.statistics` for all that was generated since the last call."""
        return ()

    def _values(self, score: Score, by_example: RowLosses, batch: Batch) -> torch.Tensor:
        if score.function is None:
            assert by_example.correct is not None
            return by_example.correct.to("cpu", torch.float64)
        if is_discarded():
            return torch.zeros(len(by_example.sums), dtype=torch.float64)
        return score.values(by_example.outputs, self.score_batch(batch), len(by_example.sums))


class Candidates(Objective):
    """Examples with several candidates, of which one or more are right.

    Either an example is one row, whose label is number `right` (rows,) of the `words` (rows, candidates) that could
    stand in its place. Or it has a row for each candidate, numbered by `candidate`, and `correct` says which are right.

    Args:
        answer_only: Whether the loss is that of the first right candidate. Otherwise it is the cross entropy of
            that one among all, by mean log-likelihoods per token.
    """

    needs_logits = False

    def __init__(self, answer_only: bool, score: Score | None = None) -> None:
        super().__init__(score)
        self.answer_only = answer_only

    def answers(self, batch: Batch) -> Batch:
        return {**super().answers(batch), **({} if "words" in batch else {_ROWS: _rows_of_candidates(batch)})}

    def by_example(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Return the losses of examples; `outputs` are the candidates' mean log-likelihoods."""
        if "words" in batch:
            likelihood = losses.outputs
            assert likelihood is not None
            target = batch["right"]
            correct = likelihood.argmax(1) == target
        else:
            rows = _rows_of_candidates(batch)
            likelihood = (-losses.sums / losses.counts)[rows].where(rows >= 0, -torch.inf)
            right = _right(batch, rows)
            target = right.int().argmax(1)
            correct = right.gather(1, likelihood.argmax(1, keepdim=True)).squeeze(1)
            of_targets = rows[:, 0] + target
            losses = RowLosses(losses.sums[of_targets], losses.counts[of_targets])
        if self.answer_only:
            return RowLosses(losses.sums, losses.counts, correct, outputs=likelihood)
        cost = likelihood.logsumexp(1) - likelihood.gather(1, target.unsqueeze(1)).squeeze(1)
        return RowLosses(cost, torch.ones_like(target), correct, outputs=likelihood)

    def score_batch(self, batch: Batch) -> Mapping[str, Any]:
        """Return the number of the right candidate, the first one if there are several."""
        if "words" in batch:
            return {"labels": batch["right"]}
        return {"labels": _right(batch, _rows_of_candidates(batch)).int().argmax(1)}


class Writer(Protocol):
    """What generates a text for each row of a batch."""

    def __call__(self, model: nn.Module, batch: Batch) -> list[str]:
        """Return the texts."""

    def use_store(self, store: Sweeps) -> None:
        """Take note of where the model's weights are."""


class Text(Objective):
    """Text that the model generates after `prompt_ids`, compared with `references`."""

    needs_logits = False

    def __init__(self, generator: Writer, score: Score | None = None) -> None:
        super().__init__(score)
        self.generator = generator
        self.generates = score is not None

    def use_store(self, store: Sweeps) -> None:
        self.generator.use_store(store)

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Return the losses of the right answers; with a score, the texts' distance from its maximum."""
        if self.score is None:
            return losses()
        cost = self.score.maximum - self._text_scores(self.score, self.generator(model, batch), batch)
        return RowLosses(cost, torch.ones(len(cost), dtype=torch.int64))

    def minimized(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Return what `forward` returned."""
        return losses

    def evaluate(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Return the losses of the right answers, the count of exact matches, and the F1 or the user's score."""
        by_example = losses()
        texts = self.generator(model, batch)
        score = F1 if self.score is None or self.score.function is None else self.score
        correct = self._text_scores(ACCURACY, texts, batch) == 1
        return replace(by_example, correct=correct, scores=self._text_scores(score, texts, batch), outputs=None)

    def _text_scores(self, score: Score, texts: list[str], batch: Batch) -> torch.Tensor:
        right_answers = references(batch)
        if score.function is None or score is F1:
            name = "zoray.rewards:overlap" if score is F1 else "zoray.rewards:exact"
            compare = resolve_name(name)
            return torch.tensor(compare(texts, right_answers), dtype=torch.float64)
        return score.values(texts, {"references": right_answers}, len(texts))


def _without_tokens(by_example: RowLosses) -> RowLosses:
    """Drop the outputs for each token, which may be large, and keep those for each class or word."""
    is_small = by_example.outputs is None or by_example.outputs.dim() < 3
    return by_example if is_small else replace(by_example, outputs=None)


def references(batch: Batch) -> list[list[str]]:
    """Return the right answers of each row, whose JSON is there in UTF-8, padded with zeros."""
    return [json.loads(bytes(row[row != 0].tolist())) for row in batch["references"].cpu()]


def _right(batch: Batch, rows: torch.Tensor) -> torch.Tensor:
    """Return which candidates are right, bool (examples, candidates)."""
    return (batch["correct"][rows] != 0) & (rows >= 0)


def _rows_of_candidates(batch: Batch) -> torch.Tensor:
    """Return the row of each candidate, or -1 if its example has fewer; (examples, candidates)."""
    if _ROWS in batch:
        return batch[_ROWS]
    number = on_host(batch["candidate"])
    example = (number == 0).cumsum(0) - 1
    rows = number.new_full((int(example[-1]) + 1, int(number.max()) + 1), -1)
    rows[example, number] = torch.arange(len(number), device="cpu")
    return upload_all([rows], batch["candidate"].device)[0]
