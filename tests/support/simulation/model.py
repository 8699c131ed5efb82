"""A model with one weight, and the run it gives if nothing goes wrong, computed without the state machine."""

from __future__ import annotations

import hashlib
import math
import struct
from dataclasses import dataclass, field, replace

from actors.protocol.decide import MAX_SKIPPED_STEPS
from actors.protocol.messages import DigestValue, Item, Payload
from actors.protocol.settings import Settings
from tests.support.simulation.disk import empty_ledger
from zoray.ledger.commits import HASH_SIZE, Commit
from zoray.ledger.evaluation import Evaluation
from zoray.schema.plan import DirectionPlan, Extent
from zoray.spsa.methods import METHODS
from zoray.spsa.methods.base import Method
from zoray.spsa.methods.probes import MeanLoss, ProbeResult, decide_commit, one_sided_probe, two_sided_probe
from zoray.step.codecs.scalars import ScalarCodec
from zoray.step.gradients.spsa import Spsa
from zoray.step.optimizers.base import MethodOptimizer
from zoray.step.recipe import Recipe
from zoray.step.records import Kind, PassResult
from zoray.step.rollouts.source import Examples
from zoray.step.step import Committer

START = 1.5
"""The base model."""


def spsa(directions: int, directions_per_pass: int = 1, method: str = "mezo") -> Committer:
    """Return the committer of an SPSA run."""
    curvature = METHODS[method].estimator == "two_sided_with_curvature"
    plan = DirectionPlan(directions, directions_per_pass, curvature=curvature)
    return Committer(Recipe(plan, Examples(), Spsa(), ScalarCodec(directions), MethodOptimizer(METHODS[method])))


def apply(weight: float, commit: Commit) -> float:
    total = sum(value * _sign(commit.step, k) for k, value in enumerate(commit.coefficients))
    return commit.decay * weight - commit.eta * total


def digest(weight: float) -> int:
    return int.from_bytes(hashlib.sha256(struct.pack("<d", weight)).digest()[:8], "little")


def _hash(step: int, part: int) -> int:
    return (step * 7919 + part * 104729 + 12345) * 2654435761 >> 7


def _sign(step: int, direction: int) -> int:
    return 1 if _hash(step, direction) & 1 else -1


@dataclass(frozen=True)
class Problem:
    """What replicas compute. One in `nan_every` probes, and all probes of `nan_steps`, find no finite loss."""

    settings: Settings
    nan_every: int = 0
    nan_steps: range = range(0)

    @property
    def method(self) -> Method:
        return self.settings.committer.recipe.optimizer.method

    def run(self, weight: float, item: Item, extent: Extent | None = None) -> Payload:
        """The result of an item: a pure function of the weights and the item."""
        if item.kind in (Kind.SNAPSHOT, Kind.DIGEST):
            return DigestValue(digest(weight))
        if item.kind is Kind.EVAL:
            loss = weight * weight + _hash(item.step, item.part) % 8
            return Evaluation(loss * 3, loss * loss * 3, 3, int(loss) % 4)
        return PassResult.of([self.probe(weight, item.step, k) for k in self.directions(item.part)], 0.5, 1.0)

    def directions(self, number: int) -> range:
        """The directions of a pass."""
        return self.settings.committer.passes[number]

    def run_pass(self, weight: float, step: int, number: int) -> list[ProbeResult]:
        """The probes of a pass, as exactly as replicas send them."""
        directions = self.directions(number)
        return PassResult.of([self.probe(weight, step, k) for k in directions]).probes(step, directions.start)

    def probe(self, weight: float, step: int, k: int, example: int | None = None) -> ProbeResult:
        data = (_hash(step, k) if example is None else _hash(0, example)) % 256 / 256
        epsilon = 0.01
        broken = step in self.nan_steps or (self.nan_every and _hash(step, k) % self.nan_every == 0)

        def loss(side: int) -> MeanLoss:
            moved = weight + side * epsilon * _sign(step, k)
            return MeanLoss(math.nan if broken else moved * moved + data * moved, data * moved)

        if self.method.estimator == "one_sided":
            return one_sided_probe(step, k, loss(1), loss(0), epsilon)
        found = two_sided_probe(step, k, loss(1), loss(-1), epsilon)
        curved = self.method.estimator == "two_sided_with_curvature" and k == 0
        return replace(found, curvature=math.nan if broken else 2.0) if curved else found


@dataclass
class Undisturbed:
    """The run in which nothing goes wrong: the weight at each step, evaluations, the ledger and where records end."""

    weights: list[float] = field(default_factory=lambda: [START])
    evaluations: dict[int, Evaluation] = field(default_factory=dict)
    reason: str = "done"
    ledger: bytes = b""
    ends: list[int] = field(default_factory=list)


def undisturbed(problem: Problem) -> Undisturbed:
    """Run the problem one probe after the other."""
    settings = problem.settings
    run = Undisturbed(ledger=empty_ledger())
    skipped = 0
    previous = run.ledger[-HASH_SIZE:]
    state = tuple[float, ...]()
    run.ends.append(len(run.ledger))
    passes = len(settings.committer.passes)
    for step in range(settings.max_steps + 1):
        weight = run.weights[-1]
        if settings.evaluates(step):
            batches = [problem.run(weight, Item(Kind.EVAL, step, batch)) for batch in range(settings.eval_batches)]
            run.evaluations[step] = Evaluation.total(part for part in batches if isinstance(part, Evaluation))
        if step == settings.max_steps:
            return run
        delayed = run.weights[max(0, step - settings.delay)]
        commit = decide_commit(
            step,
            [probe for number in range(passes) for probe in problem.run_pass(delayed, step, number)],
            directions=settings.committer.recipe.plan.directions,
            learning_rate=settings.learning_rate(step),
            previous=previous,
            weight_decay=settings.weight_decay,
            method=problem.method,
            state=state,
        ).commit
        previous = commit.hash
        state = commit.method_state
        run.weights.append(apply(weight, commit))
        run.ledger += commit.encode()
        run.ends.append(len(run.ledger))
        skipped = 0 if commit.applied else skipped + 1
        if skipped == MAX_SKIPPED_STEPS:
            run.reason = "numerics"
            return run
    return run
