"""Private LoRA beside Opacus, with RoBERTa on TREC: python -m benchmarks.private_lora DATA.

DATA is that of benchmarks.learning. Both sides train the same adapters and head, on the same Poisson samples, and add
the same noise, so that one run can tell them apart. Their steps alternate, and are timed in CPU seconds on one thread.
Opacus reads each sample sorted by length, in batches of as many examples as ours. The rate is the default. The
batch is an eighth of the default, and the run far shorter than the manual advises, or it would take hours on a CPU.
"""

from __future__ import annotations

import argparse
import warnings
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer

from benchmarks.common import Ratio, Row, cpu_seconds, write_section
from benchmarks.learning_tasks import configure
from tests.support.local_run import LocalRun
from zoray._core.gradients.curator import with_noise
from zoray._core.privacy.accounting import Terms
from zoray._core.privacy.key import make_key
from zoray._core.privacy.randomness import Secret

STEPS = 32
PLAIN_STEPS = range(1, 4)
ONE_CLASS = 27.6
"""Accuracy in percent that a constant prediction can reach. A tie at or below that shows nothing."""

KEYS = [
    "optimizer=adamw",
    "task.labels=[0, 1, 2, 3, 4, 5]",
    "batch_size=128",
    "per_pass_batch_size=8",
    "trainable=lora",
    f"max_steps={STEPS}",
    "max_eval_samples=null",
]


class Opacus:
    """Trains the model of a run with Opacus's hooks and optimizer."""

    def __init__(self, run: LocalRun, terms: Terms) -> None:
        self._run = run
        self._terms = terms
        parameters = run.replica.memory.parameters
        self._weights = [parameters[spec.name] for spec in run.replica.layout.specs]
        self.model = GradSampleModule(run.model, loss_reduction="mean", strict=False)
        for module in run.model.modules():
            module.training = isinstance(module, torch.nn.Linear)  # its hooks need that, and dropout stays off
        adamw = torch.optim.AdamW(self._weights, weight_decay=0.0)
        self._optimizer = DPOptimizer(
            adamw, noise_multiplier=terms.multiplier, max_grad_norm=1.0, expected_batch_size=terms.batch_size
        )

    def step(self, step: int, secret: Secret, noise: torch.Tensor) -> None:
        """Make a step on the secret's sample."""
        task = self._run.task
        sample = task.longest_first(secret.derive("sample").poisson(task.train_size, self._terms.rate))
        size = self._run.config.per_pass_batch_size
        self._optimizer.param_groups[0]["lr"] = self._run.config.rate_at(step)
        noises = noise.split([weight.numel() for weight in self._weights])
        shaped = [part.view_as(weight) for part, weight in zip(noises, self._weights, strict=True)]
        with patch("opacus.optimizers.optimizer._generate_noise", side_effect=shaped):
            for first in range(0, len(sample), size):
                self.model(**task.batch(sample[first : first + size])).loss.backward()
                self._optimizer.signal_skip_step(first + size < len(sample))
                self._optimizer.step()
                self._optimizer.zero_grad()


def measure(data: Path, key: str, keys: list[str]) -> list[Row]:
    """Train both sides, and a few steps without privacy."""
    section = f"privacy={{epsilon: 6, parts: 1, public_eval: true, key: {key}}}"
    ours = LocalRun(configure(data, "trec-roberta", [*keys, section]))
    theirs = LocalRun(ours.config)
    plain = LocalRun(configure(data, "trec-roberta", keys))
    curator = ours.worker.recipe.estimator.curator
    base_digest = ours.replica.base_digest()
    terms = curator.budget.terms
    opacus = Opacus(theirs, terms)
    assert ours.header and plain.header  # so that preparing them is not timed
    our_step, plain_step = (partial(next, run.steps()) for run in (ours, plain))
    to_opacus = Ratio([], [])
    to_plain = Ratio([], [])
    for step in range(terms.steps):
        secret = curator.draw(ours.replica, base_digest).secret
        noise = with_noise([], ours.replica.layout.numel, 1.0, terms.multiplier, secret.derive("noise"))
        to_opacus.a.append(cpu_seconds(our_step))
        to_opacus.b.append(cpu_seconds(partial(opacus.step, step, secret, noise)))
        if step in PLAIN_STEPS:
            to_plain.a.append(to_opacus.a[-1])
            to_plain.b.append(cpu_seconds(plain_step))
        print(step, to_opacus.a[-1], to_opacus.b[-1], to_plain.b[-1:], flush=True)
    opacus.model.remove_hooks()
    accuracy, baseline = (100 * run.evaluate().accuracy for run in (ours, theirs))
    text = f"{accuracy:.1f} %; {baseline:.1f} %; {terms.steps} steps of 128, noise multiplier {terms.multiplier:.2f}"
    model = ours.config.model.rpartition("/")[2]
    is_met = accuracy >= baseline - 1.5 if baseline > ONE_CLASS else None
    return [
        Row(f"{model}: accuracy on TREC at ε = 6; Opacus's", text, "≥ Opacus's less 1.5", is_met),
        Row(f"{model}: a private step / Opacus's", str(to_opacus), "≤ 1.0", to_opacus.median <= 1),
        Row(f"{model}: a private step / one without privacy", str(to_plain), "≤ 1.5", to_plain.median <= 1.5),
    ]


def main() -> None:
    """Write the section `private-lora` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("overrides", nargs="*")
    args = parser.parse_args()
    warnings.filterwarnings("ignore", "Full backward hook")
    torch.set_num_threads(1)
    with TemporaryDirectory() as folder:
        rows = measure(args.data, make_key(folder), [*KEYS, *args.overrides])
    command = "python -m benchmarks.private_lora DATA [KEY=VALUE]"
    write_section("private-lora", "Private LoRA", command, rows, add=True)


if __name__ == "__main__":
    main()
