"""A judge in place of the quickstart's reward, and distillation beside TRL's.

    python -m benchmarks.learning.judges

Run `python configs/quickstart/prepare.py` first. All figures are of held-out prompts, and all times are CPU time.
"""

from __future__ import annotations

import argparse
import resource
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from benchmarks.learning.reward import configure, held_out
from benchmarks.support.commands import evaluate, load_adapter, trl_adapter
from benchmarks.support.common import FEW_STEPS, cpu_seconds, sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.data.tasks.reward import prompt_tokens
from zoray.schema import RunConfig

PARTS = ("judge", "distill")
SEEDS = sized((0, 1), (0,))
JUDGE = "benchmarks.support.comparisons:closer"

TEACHER = "HuggingFaceTB/SmolLM2-360M-Instruct"
DISTILLATION = [
    "task.reward=null",
    r'task.prompt="Review: {review}\nWhat does the reviewer think of the film?"',
    "task.max_new_tokens=16",
    "task.samples=1",  # as TRL has it
    "max_steps=20",
    "max_eval_samples=64",
]
"""A run that asks open questions about the quickstart's reviews."""


def judge() -> list[Figure]:
    """Train the quickstart with a judge that only says which of two completions has more of its reward."""
    figures = []
    for seed in SEEDS:
        run = LocalRun(configure(f"seed={seed}", "task.reward=null", f"task.judge={JUDGE}"))
        list(run.steps())
        win_rate = -evaluate(run).loss
        rewarded = LocalRun(configure(f"seed={seed}"))
        rewarded.model.load_state_dict(run.model.state_dict())
        figures.append(Figure(f"judge-{seed}", reward=held_out(rewarded)[0], win_rate=win_rate))
    return figures


def exact_kl(run: LocalRun, teacher: Any) -> tuple[float, float]:
    """Return KL(student || teacher) for each token of sampled completions, and their mean length.

    It is summed over the whole vocabulary, in plain torch.
    """
    divergences = []
    for number in range(run.task.eval_batches):
        batch = run.batches.of_evaluation(number)
        with torch.no_grad():
            completions = run.task.objective.generator.complete(run.model, batch, 1.0)
            for prompt, completion in zip(prompt_tokens(batch), completions, strict=True):
                inputs = {"input_ids": torch.tensor([prompt + completion.tokens[:-1]])}
                own, theirs = (
                    model(**inputs, logits_to_keep=len(completion.tokens)).logits[0].log_softmax(1)
                    for model in (run.model, teacher)
                )
                divergences.append((own.exp() * (own - theirs)).sum(1))
    tokens = torch.cat(divergences)
    result = float(tokens.mean()), len(tokens) / len(divergences)
    print(result, flush=True)
    return result


def distill() -> list[Figure]:
    """Distill with each seed. TRL gets the same adapter, rate, steps and number of completions."""

    def distillation(seed: int) -> RunConfig:
        return configure(*DISTILLATION, f"teacher={TEACHER}", *FEW_STEPS, f"seed={seed}")

    teacher = AutoModelForCausalLM.from_pretrained(TEACHER, dtype=torch.float32)
    # One run measures all adapters, so they get the same prompts and random numbers.
    measured = LocalRun(distillation(0))
    before, _ = exact_kl(measured, teacher)
    ours = []
    theirs = []
    with TemporaryDirectory() as name:
        for seed in SEEDS:
            run = LocalRun(distillation(seed))
            spent = cpu_seconds(partial(list, run.steps()))
            measured.model.load_state_dict(run.model.state_dict())
            ours.append((*exact_kl(measured, teacher), spent))
            del run
        for seed in SEEDS:
            started = _children_seconds()
            load_adapter(measured.model, trl_adapter(distillation(seed), Path(name, f"distill-{seed}")))
            theirs.append((*exact_kl(measured, teacher), _children_seconds() - started))

    figures = []
    for side, outcomes in (("zoray", ours), ("trl", theirs)):
        divergences, lengths, times = zip(*outcomes, strict=True)
        figures.append(Figure(f"distill-{side}", before=before, after=divergences, tokens=lengths, cpu_seconds=times))
    return figures


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    args = parser.parse_args()
    torch.set_num_threads(1)
    for part in args.parts:
        record(__file__, judge() if part == "judge" else distill())


if __name__ == "__main__":
    main()
