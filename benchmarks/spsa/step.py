"""CPU time of an SPSA step beside its plain forward passes and MeZO's step.

    python -m benchmarks.spsa.step [MODEL]

All weights are trained, in float32, on one thread. A batch has 8 sequences of 64 random tokens.
"""

from __future__ import annotations

import argparse
from itertools import count

import numpy as np
import torch
from transformers import AutoModelForCausalLM

from benchmarks.support.common import MODEL, cpu_seconds
from benchmarks.support.figures import Figure, paired, record
from benchmarks.support.mezo import mezo_step
from zoray import Commit, Replica
from zoray.ledger.commits import float32, make_commit

ROUNDS = 5
BATCH_SHAPE = (8, 64)
EPSILON = 1e-3
TINY_RATE = float32(1e-12)
"""Too small to change what the model computes, and too large for the update to be skipped."""

REPLAYED_STEPS = 32
REPLAYED_DIRECTIONS = 16


def random_commits(start: int, steps: int, directions: int) -> list[Commit]:
    """Commits with random coefficients, from step `start` on."""
    rng = np.random.default_rng(start)
    return [
        make_commit(step, TINY_RATE, 1.0, 1.0, rng.integers(-127, 128, directions), bytes(32))
        for step in range(start, start + steps)
    ]


def measure(model: torch.nn.Module, vocabulary: int) -> dict[str, list[float]]:
    """CPU seconds of each kind of work in each round, after a warm-up round."""
    ids = torch.randint(3, vocabulary, BATCH_SHAPE, generator=torch.Generator().manual_seed(1))
    batch = {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": ids}
    replica = Replica(model)
    seeds = count()

    @torch.no_grad()
    def forwards() -> None:
        for _ in range(2):
            model(**batch, use_cache=False)

    def step() -> None:
        replica.probe(replica.step, 0, batch, EPSILON)
        replica.apply(random_commits(replica.step, 1, 1))

    def mezo() -> None:
        mezo_step(model, batch, next(seeds), EPSILON, TINY_RATE)

    def replay() -> None:
        replica.apply(random_commits(replica.step, REPLAYED_STEPS, REPLAYED_DIRECTIONS))

    kinds = (step, forwards, mezo, replay)
    rounds = [{work.__name__: cpu_seconds(work) for work in kinds} for _ in range(1 + ROUNDS)]
    return {name: [times[name] for times in rounds[1:]] for name in rounds[0]}


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", nargs="?", default=MODEL, help="a causal language model")
    args = parser.parse_args()
    torch.set_num_threads(1)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    times = measure(model, model.config.vocab_size)
    times["replay"] = [total / REPLAYED_STEPS for total in times["replay"]]
    figures = [Figure(kind, **paired(times[kind], times["forwards"])) for kind in ("step", "mezo", "replay")]
    record(__file__, figures, is_trial=args.model != MODEL)


if __name__ == "__main__":
    main()
