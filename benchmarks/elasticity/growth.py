"""What a run learns if its batch grows.

    python -m benchmarks.elasticity.growth DATA [--parts rules limit]

DATA is the folder of data sets. MiniLM learns TREC with AdamW. The baseline is the same run with a fixed batch.

The part `rules` grows the batch beyond the noise scale, after a quarter of the run. It compares AdaScale's gain with
the square root of the batch. Steps are counted from the growth on.

The part `limit` trains one epoch with `grow: replicas` and 8 replicas, which would make the batch four times as large.
The batch limits itself in one run, and has a `max_batch_size` that allows all of it in another.
"""

from __future__ import annotations

import argparse
import math
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch

from actors.metrics.noise import NoiseWindow, useful_size_after
from benchmarks.support import learning_tasks
from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun, run_steps
from zoray.ledger.commits import Pace
from zoray.ledger.evaluation import Evaluation
from zoray.schema import RunConfig
from zoray.schema.plan import Extent
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.codecs.base import Codec, WrappingCodec
from zoray.step.pacing.pace import Pacing, Stride
from zoray.step.records import PassResult
from zoray.step.step import Committer, Worker

_SHORT = sized([], ["max_steps=8"])
MINILM = "model=sentence-transformers/all-MiniLM-L6-v2"
RULES = [MINILM, "optimizer=adamw", "max_steps=192", "batch_size=8", "per_pass_batch_size=8", *_SHORT]
RULES_SEEDS = range(sized(3, 2))
LIMIT = [MINILM, "optimizer=adamw", "max_steps=null", "batch_size=16", "per_pass_batch_size=8", "delay=0", *_SHORT]
LIMIT_REPLICAS = 8
LIMIT_SEEDS = range(sized(4, 2))


class Outcome(NamedTuple):
    """The held-out loss at a run's end, and its steps and examples after the first quarter."""

    loss: float
    steps: int
    examples: int


class Remembering(Worker):
    """Takes the passes of the first quarter from an earlier run, whose steps were the same up to there."""

    def __init__(self, worker: Worker, quarter: int, results: dict[tuple[int, int], PassResult]) -> None:
        super().__init__(worker.recipe, worker.replica, worker.data)
        self._quarter = quarter
        self._results = results

    def run_pass(self, step: int, part: int, extent: Extent | None = None) -> PassResult:
        """Return the message of a pass."""
        if step >= self._quarter:
            return super().run_pass(step, part, extent)
        if (step, part) not in self._results:
            self._results[step, part] = super().run_pass(step, part, extent)
        return self._results[step, part]


class WithoutNoise(WrappingCodec[Any, Any, Codec[Any, Any]]):
    """Measures no noise. A step then counts by its examples, and its rate grows with their square root."""

    def encode(self, *arguments: Any) -> PassResult:
        """Return the inner codec's message."""
        return self.inner.encode(*arguments)

    def defect(self, *arguments: Any) -> str | None:
        """Return the inner codec's verdict."""
        return self.inner.defect(*arguments)

    def combine(self, *arguments: Any) -> Any:
        """Return the inner codec's sum."""
        return self.inner.combine(*arguments)


@dataclass
class Family:
    """Runs that differ in their batch after the first quarter."""

    config: RunConfig
    results: dict[tuple[int, int], PassResult] = field(default_factory=dict)

    def train(self, growth: int, by_root: bool = False) -> Outcome:
        """Train a run whose batch grows by a factor."""
        config = self.config
        quarter = config.max_steps // 4
        run = LocalRun(config)
        recipe = run.worker.recipe
        committer = Committer(replace(recipe, codec=WithoutNoise(recipe.codec)) if by_root else recipe)
        pacing = replace(Pacing.of(config), later_sizes=((quarter, growth * config.batch_size),))
        worker = Remembering(run.worker, quarter, self.results)
        steps = 0
        for update in run_steps([worker], committer, pacing, config.rate_at, config.weight_decay):
            steps += 1
            print(f"step {steps}: loss {update.commit.loss:.3f}, {update.commit.pace}", flush=True)
        batches = map(run.batches.of_evaluation, range(run.task.eval_batches))
        loss = Evaluation.total(map(run.worker.evaluate, batches)).loss
        outcome = Outcome(loss, steps - quarter, (steps - quarter) * growth * config.batch_size)
        print(f"seed {config.seed}, {growth} times the batch:", outcome, flush=True)
        return outcome


class Following:
    """The pacing of a run whose batch follows some replicas, within the limit that a coordinator would set."""

    def __init__(self, pacing: Pacing, replicas: int) -> None:
        self.max_steps = pacing.max_steps
        self.largest = 0
        self._pacing = pacing
        self._replicas = replicas
        self._noise = NoiseWindow()

    def stride(self, step: int, last: Pace | None) -> Stride:
        """Return a step's stride."""
        stride = self._pacing.stride(step, last, self._replicas)
        self.largest = max(self.largest, stride.extent.size)
        return stride

    def measure(self, update: StepUpdate) -> None:
        """Take the noise that a step has measured into account."""
        pacing = self._pacing
        size = update.commit.pace.size if update.commit.pace else pacing.first.size
        self._noise.add({"signal_share": update.signal_share, "passes": math.ceil(size / pacing.first.pass_width)})
        columns = self._noise.columns(pacing.first, data_sets=1, shards=1)
        self._pacing = replace(pacing, useful_size=useful_size_after(pacing, columns, pacing.useful_size))


def limit(data: Path) -> list[Figure]:
    """Train with a fixed batch, with one that limits itself, and with one that may grow as far as the replicas ask."""

    def train(seed: int, keys: list[str]) -> dict[str, float]:
        config = learning_tasks.configure(data, "trec-roberta", [*LIMIT, f"seed={seed}", *keys])
        run = LocalRun(config)
        following: Any = Following(Pacing.of(config), LIMIT_REPLICAS)
        steps = 0
        for update in run_steps([run.worker], run.committer, following, config.rate_at, config.weight_decay):
            following.measure(update)
            steps += 1
        scores = run.evaluate()
        accuracy = scores.accuracy or 0.0
        outcome = {"loss": scores.loss, "accuracy": accuracy, "steps": steps, "batch": following.largest}
        print(f"seed {seed}, {keys}:", outcome, flush=True)
        return outcome

    sides = {"fixed": [], "own": ["grow=replicas"], "written": ["grow=replicas", "max_batch_size=64"]}
    runs = {side: [train(seed, keys) for seed in LIMIT_SEEDS] for side, keys in sides.items()}

    def mean(side: str, name: str) -> float:
        return fmean(outcome[name] for outcome in runs[side])

    def error(side: str, name: str) -> float:
        """Return that of the difference to the fixed batch. Runs of one seed read the same examples."""
        differences = [ours[name] - fixed[name] for ours, fixed in zip(runs[side], runs["fixed"], strict=True)]
        return stdev(differences) / math.sqrt(len(differences))

    return [
        Figure(
            f"limit-{side}",
            loss=mean(side, "loss"),
            loss_error=error(side, "loss"),
            accuracy=mean(side, "accuracy"),
            accuracy_error=error(side, "accuracy"),
            steps=mean(side, "steps"),
            batch=mean(side, "batch"),
        )
        for side in sides
    ]


def rules(data: Path) -> list[Figure]:
    """Grow a batch 16 times by each rule, with each seed."""
    configs = [learning_tasks.configure(data, "trec-roberta", [*RULES, f"seed={seed}"]) for seed in RULES_SEEDS]
    families = [Family(config) for config in configs]
    figures = []
    for name, growth, by_root in (("fixed", 1, False), ("gain", 16, False), ("root", 16, True)):
        losses, steps, examples = zip(*(family.train(growth, by_root) for family in families), strict=True)
        error = stdev(losses) / math.sqrt(len(losses))
        figures.append(
            Figure(f"trec-{name}", loss=fmean(losses), error=error, steps=fmean(steps), examples=fmean(examples))
        )
    return figures


def main() -> None:
    """Measure, and record the figures."""
    parts = {"rules": rules, "limit": limit}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    args = parser.parse_args()
    torch.set_num_threads(1)
    for part in args.parts:
        record(__file__, parts[part](args.data))


if __name__ == "__main__":
    main()
