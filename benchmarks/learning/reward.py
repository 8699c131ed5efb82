"""Policy gradients on the examples of configs/reward, beside SPSA and TRL.

    python -m benchmarks.learning.reward

Run `python configs/reward/make_data.py` first. Rewards are those of greedy completions of held-out prompts. Only the
part `trl` needs an idle machine: it times two whole commands, which evaluate nothing themselves.

TRL has Zoray's adapter and learning rate, and neither vLLM nor checkpointing. Both sides take all steps, so the times
do not say when either reached its reward. The quickstart's reviews have up to 8 words, and those of `one-word` 20.

In `first-steps`, the seed decides more than the trainer. Four prompts seldom have both answers equally often, so each
step pushes the model toward one word, and greedy decoding magnifies that. `ranked_accuracy` leaves that bias out.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import torch

from benchmarks.support.commands import load_adapter, trl_adapter, zoray
from benchmarks.support.common import FEW_STEPS, ROOT, cpu_seconds, seconds, sized
from benchmarks.support.figures import Figure, compared, record
from launch.results.stored import open_run
from tests.support.local_run import LocalRun
from zoray.data.tasks.reward import prompt_tokens, prompts_and_cells
from zoray.ledger.evaluation import Evaluation
from zoray.run_file.load import dump, load
from zoray.schema import RunConfig
from zoray.step.rollouts.row_cache import RowCache

SEEDS = sized((0, 1, 2), (0, 1))
FIRST_STEPS = sized(16, 2)
SPSA = ["optimizer=null", "method=evolution", "trainable={lora: {r: 1, target_modules: all-linear}}", "directions=16"]
SPSA_STEPS = 6


def configure(example: str, *keys: str) -> RunConfig:
    """Return the configuration of an example, without its delay, which benchmarks.elasticity.delay measures."""
    keys = ("delay=0", *FEW_STEPS, *keys)
    if example == "quickstart":
        return load(ROOT / "configs" / "quickstart" / "one-word.yaml", ["max_eval_samples=200", *keys])
    return load(ROOT / "configs" / "reward" / f"{example}.yaml", keys)


def held_out(run: LocalRun) -> tuple[float, float]:
    """Return the mean reward, and the share of the commonest completion."""
    parts = []
    texts: Counter[str] = Counter()
    for number in range(run.task.eval_batches):
        parts.append(run.worker.evaluate(run.batches.of_evaluation(number)))
        texts.update(run.task.objective.completions)
    return -Evaluation.total(parts).loss, max(texts.values()) / texts.total()


def train(config: RunConfig) -> tuple[float, float, float]:
    """Return what `held_out` does after a run, and the CPU seconds of its steps."""
    run = LocalRun(config)
    spent = cpu_seconds(lambda: list(run.steps()))
    result = (*held_out(run), spent)
    print(config.task.train, config.seed, result, flush=True)
    return result


def with_seeds(example: str) -> list[Figure]:
    """Train an example as it is, with each seed."""
    rewards, shares, spent = zip(*(train(configure(example, f"seed={seed}")) for seed in SEEDS), strict=True)
    steps = configure(example).max_steps
    return [Figure(example, rewards=rewards, steps=steps, cpu_seconds=max(spent), commonest=max(shares))]


def spsa(*keys: str) -> list[Figure]:
    """Train the quickstart by SPSA, with LoRA of rank 1 and with calibrated adapters, on as many completions.

    Args:
        keys: Overrides for both sides, for a trial.
    """
    configs = [
        configure("quickstart", *SPSA, "per_direction_batch_size=2", f"max_steps={SPSA_STEPS}", f"seed={seed}", *keys)
        for seed in SEEDS
    ]
    completions = configs[0].max_steps * completions_per_step(configs[0])
    start, _ = held_out(LocalRun(configs[0]))
    lora = [train(config)[0] for config in configs]
    calibrated = [with_calibration(completions, f"seed={seed}", *keys) for seed in SEEDS]
    return [Figure("spsa", completions=completions, before=start, calibrated=calibrated, lora=lora)]


def completions_per_step(config: RunConfig) -> int:
    """Return the completions of a step of two-sided SPSA."""
    return 2 * config.plan.examples * config.task.rows_per_example


def with_calibration(completions: int, *keys: str) -> float:
    """Return the reward of `trainable: calibrated` at its defaults, after as many steps as the completions allow."""
    of_recipe = ["optimizer=null", "trainable=calibrated", *keys]
    run = LocalRun(configure("quickstart", *of_recipe))
    left = completions - run.task.objective.report().answers
    run.config = configure("quickstart", *of_recipe, f"max_steps={left // completions_per_step(run.config)}")
    list(run.steps())
    reward, _ = held_out(run)
    print("calibrated", run.config.seed, run.config.max_steps, reward, flush=True)
    return reward


def with_trl(folder: Path) -> tuple[float, float]:
    """Return TRL's final reward and its seconds."""
    environment = os.environ | {"OMP_NUM_THREADS": str(os.cpu_count()), "HF_HUB_DISABLE_TELEMETRY": "1"}
    command = [sys.executable, "-m", "benchmarks.support.trl_peer", folder / "run.yaml", folder / "trl"]
    spent = seconds(lambda: subprocess.run(command, cwd=ROOT, env=environment, check=True))
    return held_out(with_adapter(folder / "trl"))[0], spent


def with_adapter(adapter: Path) -> LocalRun:
    """Return the quickstart with an adapter that TRL has trained."""
    run = LocalRun(configure("quickstart"))
    load_adapter(run.model, adapter)
    return run


def ranked_accuracy(run: LocalRun) -> float:
    """Return the held-out accuracy if the right number of reviews is called positive: those where that is likeliest.

    It tells what the model knows, whichever of the two words it favors.
    """
    tokens = run.task.objective.generator.token_ids(["positive", "Positive", "negative", "Negative"])
    margins = []
    labels = []
    for number in range(run.task.eval_batches):
        batch = run.batches.of_evaluation(number)
        with torch.no_grad():
            logits = RowCache(run.model, prompt_tokens(batch), 0, torch.device("cpu")).read_prompts()
        positive, negative = logits[:, [ids[0] for ids in tokens]].view(-1, 2, 2).logsumexp(2).unbind(1)
        margins += (positive - negative).tolist()
        labels += [cells["answer"] == "positive" for _, cells in prompts_and_cells(batch)]
    threshold = sorted(margins)[labels.count(False)]
    return fmean((margin >= threshold) == label for margin, label in zip(margins, labels, strict=True))


def first_steps(keep: Path | None = None) -> list[Figure]:
    """Let both sides train a very short run with each seed."""

    def figures(run: LocalRun) -> tuple[float, float, float]:
        result = (*held_out(run), ranked_accuracy(run))
        print(result, flush=True)
        return result

    ours = []
    theirs = []
    with TemporaryDirectory() as name:
        for seed in SEEDS:
            run = LocalRun(configure("quickstart", f"max_steps={FIRST_STEPS}", f"seed={seed}"))
            list(run.steps())
            ours.append(figures(run))
            theirs.append(figures(with_adapter(trl_adapter(run.config, (keep or Path(name)) / f"first-steps-{seed}"))))

    our_rewards, our_shares, our_ranked = zip(*ours, strict=True)
    their_rewards, their_shares, their_ranked = zip(*theirs, strict=True)
    return [
        Figure(
            "first-steps",
            ours=our_rewards,
            baseline=their_rewards,
            commonest=[fmean(our_shares), fmean(their_shares)],
            ours_ranked=fmean(our_ranked),
            baseline_ranked=fmean(their_ranked),
        )
    ]


def with_zoray(folder: Path) -> tuple[float, float]:
    """Return the final reward and the seconds of `zoray train`."""
    spent = seconds(lambda: zoray("train", "run.yaml", "run_name=timed", folder=folder).check_returncode())
    _, _, ledger = open_run("timed", str(folder / "runs"))
    run = LocalRun(configure("quickstart"))
    run.replica.apply(list(ledger.commits()))
    return held_out(run)[0], spent


def trl() -> list[Figure]:
    """Run each side once, for the quickstart's steps. Neither stops early or goes on longer."""
    torch.set_num_threads(os.cpu_count() or 1)
    with TemporaryDirectory() as name:
        folder = Path(name)
        config = configure("quickstart", "task.eval=null", "replicas=2")
        (folder / "run.yaml").write_text(dump(config))
        ours, our_seconds = with_zoray(folder)
        theirs, their_seconds = with_trl(folder)
    return [
        Figure(
            "trl",
            **compared(our_seconds, their_seconds),
            steps=config.max_steps,
            ours_reward=ours,
            baseline_reward=theirs,
        )
    ]


PARTS = {
    "quickstart": partial(with_seeds, "quickstart"),
    "one-word": partial(with_seeds, "one-word"),
    "people": partial(with_seeds, "people"),
    "spsa": spsa,
    "trl": trl,
    "first-steps": first_steps,
}


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--keep", type=Path, help="folder in which first-steps keeps TRL's adapters for the next time")
    args = parser.parse_args()
    parts = PARTS | {"first-steps": partial(first_steps, args.keep and args.keep.resolve())}
    for part in args.parts:
        torch.set_num_threads(1)
        record(__file__, parts[part]())


if __name__ == "__main__":
    main()
