"""CPU time of an SPSA step beside its plain forward passes and MeZO's step: python -m benchmarks.spsa [MODEL].

All weights are trained, in float32, on one thread. A batch has 8 sequences of 64 random tokens.
"""

from __future__ import annotations

import argparse
from itertools import count

import numpy as np
import torch
from transformers import AutoModelForCausalLM

from benchmarks.common import MODEL, Ratio, Row, cpu_seconds, write_section
from benchmarks.mezo import mezo_step
from zoray import Commit, Replica
from zoray._core.ledger.commits import float32, make_commit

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
    """Write the section `spsa` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", nargs="?", default=MODEL, help="a causal language model")
    args = parser.parse_args()
    torch.set_num_threads(1)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    times = measure(model, model.config.vocab_size)
    step = Ratio(times["step"], times["forwards"])
    mezo = Ratio(times["mezo"], times["forwards"])
    replay = Ratio([total / REPLAYED_STEPS for total in times["replay"]], times["forwards"])
    rows = [
        Row("CPU time of a step of 1 direction / its two forward passes", str(step), "≤ 1.02", step.median <= 1.02),
        Row("MeZO's step / the same", str(mezo), "reported", None),
        Row(f"replaying a step of {REPLAYED_DIRECTIONS} directions / the same", str(replay), "reported", None),
    ]
    write_section("spsa", "An SPSA step", "python -m benchmarks.spsa", rows)


if __name__ == "__main__":
    main()
