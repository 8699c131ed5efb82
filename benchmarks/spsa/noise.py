"""What the noise of an SPSA step depends on.

    python -m benchmarks.spsa.noise DATA [options]

DATA has the folder trec, with train.jsonl and validation.jsonl. There is no backward pass.

Let J be the derivative of the outputs by the trained weights, and g the gradient of the loss. A direction z moves the
weights by (g · z) z, and so the outputs by (g · z) J z. The mean of that is J g, which is what a step of gradient
descent does: the *signal*. The rest is *noise*. One forward pass gives J z, and g · z follows from it.

Among the weights, the ratio of the squared norms of noise and signal is about the number of weights over the number of
directions. This measures it where the loss is, among the outputs: the logits of the six label words on a batch, less
their mean. It does so at step 0, for three sizes of the trained part.

The number of trained weights does not decide that noise, because most of a random direction changes no output. Noise
over signal is the same for one matrix as for all weights, which are 1,200 times as many. It falls as 1 / `directions`,
and more examples for a direction do not lower it. Most of the signal is a shift that all examples need. In the rest,
which tells examples apart, the ratio is three to four times as large.

So to learn more, raise `directions`, or take directions that tell examples apart, as `trainable: calibrated` does.
This is measured only at the first step of one task.
"""

from __future__ import annotations

import argparse
import math
from pathlib import Path

import torch
from torch.nn import functional
from transformers import AutoConfig

from benchmarks.support.common import MODEL
from benchmarks.support.figures import Figure, record
from benchmarks.support.learning_tasks import configure
from tests.support.local_run import LocalRun
from zoray.model.forward.batch import Batch
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.objective import Candidates

PARTS = {"matrix": "layers.{middle}.self_attn.v_proj", "blocks": "v_proj", "full": "full"}
"""The values of `trainable`: one matrix, that of every block, and all weights."""

EXAMPLES = (2, 8, 32)
DIRECTIONS = (1, 4, 16)

TRIAL_EPSILON = 1e-4

LOGIT_CHANGE = 0.01
"""The RMS that epsilon is chosen for: far above the rounding of float32, and small enough to be linear."""

ROWS_PER_FORWARD = 16


class Recorded(Candidates):
    """Keeps the logits of the label words in each forward, less their mean, which changes no probability."""

    def __init__(self) -> None:
        super().__init__(answer_only=False)
        self.logits: list[torch.Tensor] = []

    def minimized(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Return the losses, and keep the logits."""
        self.logits.append(losses.outputs - losses.outputs.mean(1, keepdim=True))
        return super().minimized(losses, batch)


def measure(run: LocalRun, directions: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return J z (directions, examples, words), and the loss's derivative by the logits (examples, words)."""
    ids = torch.from_numpy(run.task.first(0, max(EXAMPLES)))
    order = torch.from_numpy(run.task.lengths(ids.numpy())).argsort()  # for little padding
    batches = [run.task.batch(part) for part in ids[order].split(ROWS_PER_FORWARD)]
    objective = run.replica.objective = Recorded()
    run.replica.run_self_check(run.task.batch(ids[:2]))

    def logits(direction: int, sign: int, epsilon: float) -> torch.Tensor:
        objective.logits.clear()
        for batch in batches:
            run.replica.losses([((0, direction), sign)], [batch], epsilon)
        return torch.cat(objective.logits)[order.argsort()]

    center = logits(0, 0, 0.0)
    epsilon = TRIAL_EPSILON * LOGIT_CHANGE / float((logits(0, 1, TRIAL_EPSILON) - center).square().mean().sqrt())
    changes = torch.stack([logits(direction, 1, epsilon) - center for direction in range(directions)]) / epsilon
    right = torch.cat([batch["right"] for batch in batches])[order.argsort()]
    return changes, center.softmax(1) - functional.one_hot(right, center.shape[1])


def moves_of(changes: torch.Tensor, residuals: torch.Tensor, examples: int) -> torch.Tensor:
    """Return (g · z) J z for batches of this many examples, (directions, batches, outputs of a batch)."""
    outputs = examples * residuals.shape[1]
    by_batch = changes.reshape(len(changes), -1, outputs)
    return (by_batch * residuals.reshape(-1, outputs)).sum(2, keepdim=True) * by_batch


def noise_over_signal(moves: torch.Tensor, directions: int = 1) -> float:
    """Return the ratio of squared norms for steps of this many directions, from unbiased estimates of both."""
    signal = moves.mean(0).square().sum() - moves.var(0).sum() / len(moves)
    steps = moves[: len(moves) // directions * directions].unflatten(0, (-1, directions)).mean(1)
    return float(steps.var(0).sum() / signal) if signal > 0 else math.inf


def standard_error(moves: torch.Tensor) -> float:
    """Return the standard error of the ratio for one direction, by the jackknife."""
    count = len(moves)
    without_one = [noise_over_signal(moves[torch.arange(count) != left_out]) for left_out in range(count)]
    return float(torch.tensor(without_one).std(correction=0)) * math.sqrt(count - 1)


def figure_of(name: str, weights: int, changes: torch.Tensor, residuals: torch.Tensor) -> Figure:
    """Return the figure of one trained part, from what `measure` returns."""
    moves = moves_of(changes, residuals, max(EXAMPLES))
    # At step 0, much of the signal is a shift that all examples need.
    centered = moves_of(changes - changes.mean(1, keepdim=True), residuals, max(EXAMPLES))
    return Figure(
        name,
        weights=weights,
        ratio=noise_over_signal(moves),
        error=standard_error(moves),
        by_examples=[noise_over_signal(moves_of(changes, residuals, examples)) for examples in EXAMPLES],
        by_directions=[noise_over_signal(moves, count) for count in DIRECTIONS],
        centered=noise_over_signal(centered),
        centered_error=standard_error(centered),
    )


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--directions", type=int, default=80, help=f"samples of J z; at least {2 * max(DIRECTIONS)}")
    parser.add_argument("--model", default=MODEL, help="another model of Llama's family")
    args = parser.parse_args()
    torch.set_num_threads(1)
    middle = AutoConfig.from_pretrained(args.model).num_hidden_layers // 2
    for name, pattern in PARTS.items():
        keys = [f"model={args.model}", "method=curvature", f"trainable={pattern.format(middle=middle)}"]
        run = LocalRun(configure(args.data, "trec", keys))
        weights = sum(parameter.numel() for parameter in run.model.parameters() if parameter.requires_grad)
        record(__file__, [figure_of(name, weights, *measure(run, args.directions))], is_trial=args.model != MODEL)


if __name__ == "__main__":
    main()
