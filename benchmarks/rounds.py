"""Rounds of sampling beside TRL's, and what slow tools and rewards cost a step: python -m benchmarks.rounds.

A round is one call of the sampler, which goes on until its last row ends. Rounds and forward calls are counted, on the
tests' model: they do not depend on the device. Both sides get the same file of TRL, for one GPU.

For the times, each forward call of the sampler sleeps for 20 ms, about what a GPU takes to launch a token's 2,000
kernels. The same step runs with the overlap and without, in turn, and must give the same result.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
import yaml

from benchmarks import tiny
from benchmarks.common import Ratio, Row
from benchmarks.slow_functions import variety
from tests.support.local_run import LocalRun
from zoray._core.config.conversion import convert
from zoray._core.config.load import load
from zoray._core.rollouts import player
from zoray._core.rollouts.scoring import Scoring
from zoray._core.schema import RunConfig

FUNCTIONS = "benchmarks.slow_functions"
PROMPTS = [{"prompt": f"Return the name of file {number} in the"} for number in range(64)]
OF_TRL = {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 8, "num_generations": 8, "max_steps": 1}
TOKEN_SECONDS = 0.02
PAIRS = 3

SLOW = {
    "two turns, replies of 1 s": {"environment": f"{FUNCTIONS}:Even", "max_turns": 2},
    "two turns, replies of 0.6 s on average (exponential)": {"environment": f"{FUNCTIONS}:Uneven", "max_turns": 2},
    "an `async` reward of 0.25 s, four at a time": {"reward": f"{FUNCTIONS}:tested"},
    "a judge that ranks a group in 0.25 s": {"judge": f"{FUNCTIONS}:ranked"},
}


@dataclass
class Counts:
    """The calls of a sampler, and its forward calls of the model."""

    rounds: int = 0
    forwards: int = 0

    def __str__(self) -> str:
        return f"{self.rounds}; {self.forwards:,}"


@contextmanager
def counted(model: Any, owner: Any, sampler: str, token_seconds: float = 0.0) -> Iterator[Counts]:
    """Count the calls of a method that samples, and the model's forward calls within them."""
    counts = Counts()
    sample = getattr(owner, sampler)

    def forward(*_: Any) -> None:
        counts.forwards += 1
        time.sleep(token_seconds)

    def counting(*arguments: Any, **keywords: Any) -> Any:
        counts.rounds += 1
        with model.get_input_embeddings().register_forward_pre_hook(forward):
            return sample(*arguments, **keywords)

    with patch.object(owner, sampler, counting):
        yield counts


def our_counts(config: RunConfig) -> Counts:
    """Count a step on one replica. A run for GPUs keeps the size of its passes."""
    run = LocalRun(RunConfig.model_validate(config.model_dump() | {"gpus_per_replica": 0}))
    steps = run.steps()
    with counted(run.model, player.Player, "play") as counts:
        next(steps)
    return counts


def their_counts(model: str, folder: Path, keys: Mapping[str, Any]) -> Counts:
    """Count a step of TRL's trainer."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import GRPOConfig, GRPOTrainer

    quiet = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "logging_strategy": "no"}
    arguments = GRPOConfig(str(folder / "trl"), use_cpu=True, bf16=False, **quiet, **keys)
    trainer = GRPOTrainer(model, variety, arguments, Dataset.from_list(PROMPTS), peft_config=LoraConfig())
    with counted(trainer.model, trainer.model, "generate") as counts:
        trainer.train()
    return counts


def counted_rows(model: str, data: Path, tokens: int) -> list[Row]:
    """Count a step of 64 completions in TRL, in its converted file, and with Zoray's defaults."""
    folder = data.parent
    keys = OF_TRL | {"max_completion_length": tokens}
    names = {"model_name_or_path": model, "dataset_name": str(data), "reward_funcs": [f"{FUNCTIONS}.variety"]}
    (folder / "grpo.yaml").write_text(yaml.safe_dump(keys | names | {"use_peft": True}))
    (folder / "run.yaml").write_text(yaml.safe_dump(convert(folder / "grpo.yaml", folder).keys))

    def ours(*overrides: str) -> Counts:
        return our_counts(load(folder / "run.yaml", ["gpus_per_replica=1", *overrides]))

    theirs = their_counts(model, folder, keys)
    figure = f"rounds; forward calls for 64 completions of {tokens} tokens on one GPU: TRL's, with 8 accumulation steps"
    rows = [Row(figure, str(theirs), "reported", None)]
    on_one_gpu = {
        "its converted file": ours(),
        "the default with `replicas: 1`": ours("per_pass_batch_size=null", "replicas=1"),
    }
    for name, counts in on_one_gpu.items():
        is_met = counts.rounds <= theirs.rounds and counts.forwards <= theirs.forwards
        rows.append(Row(f"the same: {name}", str(counts), "≤ TRL's", is_met))
    others = {
        "the default for two replicas, if only one has a GPU": ours("per_pass_batch_size=null"),
        "a pass for each accumulation step": ours("per_pass_batch_size=1"),
    }
    return rows + [Row(f"the same: {name}", str(counts), "reported", None) for name, counts in others.items()]


@contextmanager
def without_overlap() -> Iterator[None]:
    """Let tools begin when all turns of a round have ended, and scorers when all episodes have."""
    add_all = player._add_all

    def at_the_end(played: Any, turns: Iterable[Mapping[int, Any]]) -> Any:
        return add_all(played, [{row: turn for ended in turns for row, turn in ended.items()}])

    with patch.object(player, "_add_all", at_the_end), patch.object(Scoring, "early", lambda *_: None):
        yield


def timed_row(model: str, data: Path, name: str, tokens: int, pairs: int) -> Row:
    """Time steps of one pass. The first starts the processes, and is left out."""
    task = {"kind": "reward", "train": str(data), "chat": False, "samples": 4, "max_new_tokens": tokens, "stop": ["."]}
    keys = {"optimizer": "adamw", "learning_rate": 1e-4, "batch_size": 8, "per_pass_batch_size": 8}
    run = LocalRun(RunConfig(model=model, task=task | SLOW[name] | {"max_length": 1024}, max_steps=1 + pairs, **keys))
    run.worker.run_pass(0, 0)
    times: dict[bool, list[float]] = {True: [], False: []}
    for step in range(1, 1 + pairs):
        results = []
        for overlaps, spent in times.items():
            with ExitStack() as stack:
                stack.enter_context(counted(run.model, player.Player, "play", TOKEN_SECONDS))
                if not overlaps:
                    stack.enter_context(without_overlap())
                started = time.perf_counter()
                result = run.worker.run_pass(step, 0)
                spent.append(time.perf_counter() - started)
            results.append((result.loss, result.sketches))
        assert results[0] == results[1]
    figure = f"a step of 32 samples of up to {tokens} tokens a turn, with the overlap / without: {name}"
    return Row(figure, str(Ratio(times[True], times[False])), "reported", None)


def main() -> None:
    """Write the section `rounds` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    tiny.add_option(parser)
    args = parser.parse_args()
    torch.set_num_threads(1)
    tokens, pairs = (16, 1) if args.tiny else (128, PAIRS)
    with TemporaryDirectory() as name:
        model = tiny.chat_model(Path(name) / "model")
        data = Path(name) / "prompts.jsonl"
        tiny.write_rows(data, PROMPTS)
        rows = counted_rows(model, data, tokens) + [timed_row(model, data, slow, tokens, pairs) for slow in SLOW]
    tiny.report("rounds", "Rounds of sampling", "python -m benchmarks.rounds", rows, is_tiny=args.tiny)


if __name__ == "__main__":
    main()
