"""What probes minimise and evaluations measure: the loss, or a score of what the model puts out.

Probes need values, not gradients, so accuracy or F1 of generated text will do (Malladi et al.
2023, section 3.3). What a score function is given depends on the task:

| task | outputs | batch |
|---|---|---|
| classification with a head | logits (rows, classes) | the whole batch |
| causal LM | logits (rows, T, vocabulary) | the whole batch |
| candidates | mean log-likelihoods (examples, candidates); -inf: none | `labels`: the right one |
| generated text | list of texts | `references`: a list of right answers for each |
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from zoray.errors import ConfigError, NumericsError, RunError
from zoray.evaluation import AnswerReport
from zoray.forward.loss import Batch, RowLosses
from zoray.functions import import_function
from zoray.rewards import exact, overlap

Losses = Callable[[], RowLosses]
"""Runs the model and returns the losses of the batch's rows."""


@dataclass(frozen=True, slots=True)
class Score:
    """One number per example, computed from a model's outputs; higher is better.

    Attributes:
        name: in configurations.
        function: (outputs, batch) -> one number per example; None: whether the likeliest answer is
            right.
        maximum: what is minimised is this minus the score.
        identity: tells a user's function from one of the same name with another source.
    """

    name: str
    function: Callable[[Any, Mapping[str, Any]], Any] | None = None
    maximum: float = 1.0
    identity: str = ""

    def values(self, outputs: Any, batch: Mapping[str, Any], examples: int) -> torch.Tensor:
        """What the function returns, float64 (examples,) on the processor.

        Raises:
            RunError: the function fails. On another machine it may not.
            ConfigError: it does not return one number per example.
            NumericsError: a number is not finite.
        """
        assert self.function is not None
        try:
            found = torch.as_tensor(self.function(outputs, batch), dtype=torch.float64).cpu()
        except Exception as error:
            what = f"{self.name} fails: {type(error).__name__}: {error}"
            advice = "it is called with (outputs, batch); see docs/tasks.md for what they are"
            raise RunError(what, where="objective", advice=advice) from error
        if found.shape != (examples,):
            what = f"{self.name} returns numbers of shape {tuple(found.shape)} for {examples} examples."
            raise ConfigError(what, where="objective", advice="return one number per example, in their order")
        if not bool(found.isfinite().all()):
            wrong = found[~found.isfinite()][0]
            raise NumericsError(f"{self.name} returns {wrong}.", where="objective", advice="return finite numbers")
        return found


ACCURACY = Score("accuracy")

F1 = Score("f1", lambda texts, batch: overlap(texts, batch["references"]))
"""How well texts agree with the right answers."""


def load_function(name: str, where: str = "objective", folder: str | None = None) -> Score:
    """The score that `package.module:function` names. See `zoray.functions.import_function`."""
    function, identity = import_function(name, where, folder)
    return Score(name, function, 0.0, identity)


class Objective:
    """The loss of each row, or a score instead.

    Args:
        score: what probes maximise in place of minimising the loss.
    """

    writes = False
    """Whether passes write text, token by token."""

    def __init__(self, score: Score | None = None) -> None:
        self.score = score

    @property
    def identity(self) -> str:
        """Replicas must minimise the same thing."""
        return "loss" if self.score is None else self.score.identity or self.score.name

    @property
    def needs_logits(self) -> bool:
        """Whether the score is computed from all logits."""
        return self.score is not None and self.score.function is not None

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Run the model for a probe."""
        return losses()

    def minimised(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """What a probe minimises, for each example; the losses are those of one point."""
        found = self.by_example(losses, batch)
        if self.score is None:
            return found
        used = found.counts > 0
        cost = self.score.maximum - self._values(self.score, found, batch)
        return RowLosses(cost.to(used.device) * used, used.long())

    def evaluate(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """The losses of an evaluation, and the values of the user's score function."""
        found = self.by_example(losses(), batch)
        if self.score is None or self.score.function is None:
            return _without_tokens(found)
        return _without_tokens(replace(found, scores=self._values(self.score, found, batch)))

    def by_example(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """The losses of examples, from those of rows."""
        return losses

    def report(self) -> AnswerReport | None:
        """What has become of a reward task's answers since the last call."""
        return None

    def score_batch(self, batch: Batch) -> Mapping[str, Any]:
        """What a score function is given as the batch."""
        return batch

    def _values(self, score: Score, found: RowLosses, batch: Batch) -> torch.Tensor:
        if score.function is None:
            assert found.correct is not None
            return found.correct.to("cpu", torch.float64)
        return score.values(found.outputs, self.score_batch(batch), len(found.sums))


class Candidates(Objective):
    """Examples with several candidates, of which one or more are right.

    Either an example is one row, whose label is one of the `words` (rows, candidates) that could
    stand in its place, number `right` (rows,). Or it has a row for each candidate, numbered by
    `candidate`, and `correct` says which are right.

    Args:
        answer_only: the loss is that of the first right candidate. Otherwise it is the cross
            entropy of that one among all, by mean log-likelihoods per token.
    """

    needs_logits = False

    def __init__(self, answer_only: bool, score: Score | None = None) -> None:
        super().__init__(score)
        self.answer_only = answer_only

    def by_example(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """The losses of examples; `outputs` are the candidates' mean log-likelihoods."""
        right = _right(batch)
        target = right.int().argmax(1)
        examples = row = torch.arange(len(right), device=right.device)
        likelihood = losses.outputs
        if "words" not in batch:
            likelihood = _by_candidate(-losses.sums / losses.counts, -torch.inf, batch)
            row = (batch["candidate"] == 0).nonzero().squeeze(1) + target
        assert likelihood is not None
        correct = right[examples, likelihood.argmax(1)]
        if self.answer_only:
            return RowLosses(losses.sums[row], losses.counts[row], correct, outputs=likelihood)
        cost = likelihood.logsumexp(1) - likelihood[examples, target]
        return RowLosses(cost, torch.ones_like(target), correct, outputs=likelihood)

    def score_batch(self, batch: Batch) -> Mapping[str, Any]:
        """The number of the right candidate, the first one if there are several."""
        return {"labels": _right(batch).int().argmax(1)}


class Text(Objective):
    """Text that the model writes after `prompt_ids`, compared with `references`.

    Args:
        write: runs the model and returns a text for each row.
        score: what probes maximise.
    """

    needs_logits = False

    def __init__(self, write: Callable[[nn.Module, Batch], list[str]], score: Score | None = None) -> None:
        super().__init__(score)
        self.write, self.writes = write, score is not None

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """The losses of the right answers; with a score, the texts' distance from its maximum."""
        if self.score is None:
            return losses()
        cost = self.score.maximum - self._text_scores(self.score, self.write(model, batch), batch)
        return RowLosses(cost, torch.ones(len(cost), dtype=torch.int64))

    def minimised(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """What `forward` returned."""
        return losses

    def evaluate(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """The losses of the right answers, how many texts are exactly right, and their F1 or the user's score."""
        found, texts = losses(), self.write(model, batch)
        score = F1 if self.score is None or self.score.function is None else self.score
        correct = self._text_scores(ACCURACY, texts, batch) == 1
        return replace(found, correct=correct, scores=self._text_scores(score, texts, batch), outputs=None)

    def _text_scores(self, score: Score, texts: list[str], batch: Batch) -> torch.Tensor:
        known = references(batch)
        if score.function is None:
            return torch.tensor(exact(texts, known), dtype=torch.float64)
        return score.values(texts, {"references": known}, len(texts))


def _without_tokens(found: RowLosses) -> RowLosses:
    """The losses with the outputs for each class or word, but without those for each token, which may be large."""
    return found if found.outputs is None or found.outputs.dim() < 3 else replace(found, outputs=None)


def references(batch: Batch) -> list[list[str]]:
    """The right answers of each row, whose JSON is there in UTF-8, padded with zeros."""
    return [json.loads(bytes(row[row != 0].tolist())) for row in batch["references"].cpu()]


def _right(batch: Batch) -> torch.Tensor:
    """Which candidates are right, bool (examples, candidates)."""
    if "words" in batch:
        return functional.one_hot(batch["right"], batch["words"].shape[1]).bool()
    return _by_candidate(batch["correct"] != 0, False, batch)


def _by_candidate(values: torch.Tensor, missing: float, batch: Batch) -> torch.Tensor:
    """Values of rows as (examples, candidates)."""
    number = batch["candidate"]
    example = (number == 0).cumsum(0) - 1
    table = values.new_full((int(example[-1]) + 1, int(number.max()) + 1), missing)
    table[example, number] = values
    return table
