"""Policy gradients on the job of `make quickstart-reward`, with three seeds.

    python -m benchmarks.learning.reward

Run `python configs/quickstart/prepare.py` first. Rewards are those of greedy completions of held-out prompts. The share
of the commonest completion shows a collapse to one word.
"""

from __future__ import annotations

from collections import Counter

import torch

from benchmarks.support.common import FEW_STEPS, ROOT, sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.ledger.evaluation import Evaluation
from zoray.run_file.load import load
from zoray.schema import RunConfig

SEEDS = sized((0, 1, 2), (0, 1))


def configure(*keys: str) -> RunConfig:
    """Return the configuration of `make quickstart-reward`, without a delay."""
    run_file = ROOT / "configs" / "quickstart" / "one-word.yaml"
    return load(run_file, ["max_eval_samples=200", "delay=0", *FEW_STEPS, *keys])


def held_out(run: LocalRun) -> tuple[float, float]:
    """Return the mean reward, and the share of the commonest completion."""
    parts = []
    texts: Counter[str] = Counter()
    for number in range(run.task.eval_batches):
        parts.append(run.worker.evaluate(run.batches.of_evaluation(number)))
        texts.update(run.task.objective.completions)
    return -Evaluation.total(parts).loss, max(texts.values()) / texts.total()


def train(config: RunConfig) -> tuple[float, float]:
    """Return what `held_out` does after a run."""
    run = LocalRun(config)
    list(run.steps())
    result = held_out(run)
    print(config.seed, result, flush=True)
    return result


def main() -> None:
    """Measure, and record the figure."""
    torch.set_num_threads(1)
    config = configure()
    before, _ = held_out(LocalRun(config))
    rewards, shares = zip(*(train(configure(f"seed={seed}")) for seed in SEEDS), strict=True)
    figure = Figure("quickstart", before=before, rewards=rewards, steps=config.max_steps, commonest=max(shares))
    record(__file__, [figure])


if __name__ == "__main__":
    main()
