"""Zoray's defaults on chats beside TRL's `SFTTrainer` with `peft`, by the task's score, at equal CPU time.

    python -m benchmarks.learning.chats DATA [--tasks intents facts]

In `intents`, the answer is one of eight intents of Banking77, and must be exact. In `facts`, it lists four facts from
one of E2E's descriptions, and the score is the share that are right. Both sides' adapters are merged, and answer
greedily in transformers, in bfloat16.

For each seed, Zoray runs a file with `model`, `task` and `optimizer: adamw` for one epoch. TRL gets its CPU time: its
rate falls linearly with the time that is left, and it stops with the step that uses it up. It tries three rates on the
first seed, and keeps the one with the best held-out score. Last, Zoray runs again, with the same batch and as many
`max_steps` as it had finished in half of TRL's time.

All runs have one thread of this process. Their time includes loading the model, tokenizing, Zoray's self-checks and
the coding of its gradients. It leaves out imports, evaluations, saving, and Ray.
"""

from __future__ import annotations

import argparse
import csv
import json
import random
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import zip_longest
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoTokenizer, PrinterCallback, TrainerCallback
from trl import SFTConfig, SFTTrainer

from benchmarks.support.common import MODEL, sized, write_rows
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import load
from zoray.system.devices import keep_freed_memory

SEEDS = sized((0, 1, 2), (0, 1))
RATES = sized((5e-3, 1e-2, 2e-2), (5e-3, 1e-2))

TRL_SETTINGS = {
    "bf16": True,
    "model_init_kwargs": {"dtype": "bfloat16"},
    "padding_free": True,
    "max_length": None,
    "gradient_checkpointing": False,
}
"""The fastest on an AMD EPYC with instructions for bfloat16. Float32, padding and batches of 16 were slower."""

Pairs = list[tuple[str, str]]
"""What the user says, and the right answer."""


class Task(NamedTuple):
    """A system prompt, the reader of a split's rows, how many of each split are used, and an answer's score."""

    system: str
    read: Callable[[Path, bool], Pairs]
    train_rows: int
    held_out_rows: int
    max_new_tokens: int
    score: Callable[[str, str], float]

    def sample(self, data: Path, held_out: bool) -> list[dict[str, Any]]:
        """Return a fixed random sample of a split, as TRL's conversations with a prompt and a completion."""
        pairs = self.read(data, held_out)
        random.Random(0).shuffle(pairs)
        return [
            {
                "prompt": [{"role": "system", "content": self.system}, {"role": "user", "content": text}],
                "completion": [{"role": "assistant", "content": answer}],
            }
            for text, answer in pairs[: self.held_out_rows if held_out else self.train_rows]
        ]


def read_intents(data: Path, held_out: bool) -> Pairs:
    """Return a bank's messages, with their intents in words."""
    with (data / "banking8" / ("test.csv" if held_out else "train.csv")).open(newline="") as file:
        return [(row["text"].strip(), row["category"].replace("_", " ").lower()) for row in csv.DictReader(file)]


def read_facts(data: Path, held_out: bool) -> Pairs:
    """Return descriptions of restaurants, with four of their facts: `Cotto; English; none; The Portland Arms`."""
    lines = (data / "e2e" / ("validation.jsonl" if held_out else "train.jsonl")).read_text().splitlines()
    pairs = []
    for row in map(json.loads, lines):
        facts = dict(re.findall(r"(\w+)\[(.*?)]", row["facts"]))
        pairs.append((row["text"], "; ".join(facts.get(name, "none") for name in ("name", "food", "area", "near"))))
    return pairs


def right_facts(answer: str, reference: str) -> float:
    """Return the share of the places at which an answer has the right fact. A surplus one is wrong."""
    return fmean(given == right for given, right in zip_longest(answer.split("; "), reference.split("; ")))


TASKS = {
    "intents": Task("Name the intent.", read_intents, sized(192, 32), 120, 10, str.__eq__),
    "facts": Task("Name; food; area; near.", read_facts, sized(160, 32), 64, 24, right_facts),
}


class Trained(NamedTuple):
    """A `peft` model, and the CPU seconds that its run had taken at the end of each step."""

    model: Any
    seconds: list[float]


class Outcome(NamedTuple):
    """The held-out score of a run, its CPU seconds, and its steps."""

    score: float
    seconds: float
    steps: int


def with_zoray(folder: Path, *keys: str) -> Trained:
    """Train the run file in a folder."""
    began = time.process_time()
    run = LocalRun(load(folder / "run.yaml", keys))
    return Trained(run.model, [time.process_time() - began for _ in run.steps()])


class InTime(TrainerCallback):
    """Lowers a trainer's rate linearly to 0 at the end of a budget of CPU seconds, and stops it there."""

    def __init__(self, budget: float) -> None:
        self.budget = budget
        self.began = time.process_time()
        self.seconds: list[float] = []
        self._first_left = 0.0

    def on_step_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Set the rate. The first step has the whole one."""
        left = max(self.budget - (time.process_time() - self.began), 1e-9)
        self._first_left = self._first_left or left
        for group in parts["optimizer"].param_groups:
            group["lr"] = args.learning_rate * left / self._first_left

    def on_step_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Note the time, and stop if it is used up."""
        self.seconds.append(time.process_time() - self.began)
        control.should_training_stop |= self.seconds[-1] >= self.budget


def with_trl(folder: Path, budget: float, seed: int, **settings: Any) -> Trained:
    """Train LoRA of rank 8 on all linear layers, for a number of CPU seconds."""
    clock = InTime(budget)
    rows = [json.loads(line) for line in (folder / "train.jsonl").read_text().splitlines()]
    keys = {"max_steps": 10**6, "lr_scheduler_type": "constant", "use_cpu": True}
    keys |= {"save_strategy": "no", "logging_strategy": "no", "report_to": "none", "disable_tqdm": True}
    torch.manual_seed(seed)  # the adapter is made before the trainer sets its seed
    trainer = SFTTrainer(
        MODEL,
        SFTConfig(str(folder / "trl"), seed=seed, **keys | TRL_SETTINGS | settings),
        train_dataset=Dataset.from_list(rows),
        peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"),
        callbacks=[clock],
    )
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    return Trained(trainer.accelerator.unwrap_model(trainer.model, keep_fp32_wrapper=False), clock.seconds)


def scored(task: Task, rows: Sequence[dict[str, Any]], name: str, trained: Trained) -> Outcome:
    """Return and print the mean score of a model's greedy answers."""
    model = trained.model.float().merge_and_unload().bfloat16().eval()
    tokenizer = AutoTokenizer.from_pretrained(MODEL, padding_side="left")
    by_length = sorted(rows, key=lambda row: len(row["prompt"][-1]["content"]))
    scores = []
    for first in range(0, len(rows), 24):
        part = by_length[first : first + 24]
        prompts = [row["prompt"] for row in part]
        inputs = tokenizer.apply_chat_template(prompts, add_generation_prompt=True, padding=True, return_tensors="pt")
        tokens = model.generate(**inputs, max_new_tokens=task.max_new_tokens, do_sample=False, use_cache=True)
        answers = tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        scores += map(task.score, map(str.strip, answers), (row["completion"][0]["content"] for row in part))
    outcome = Outcome(fmean(scores), trained.seconds[-1], len(trained.seconds))
    print(f"{name}: {outcome}, with answers like {answers[0]!r}", flush=True)
    return outcome


@contextmanager
def run_folder(task: Task, data: Path) -> Iterator[Path]:
    """Yield a folder with a task's rows and its run file."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        write_rows(folder / "train.jsonl", task.sample(data, held_out=False))
        write_rows(folder / "eval.jsonl", task.sample(data, held_out=True))
        (folder / "run.yaml").write_text(
            f"model: {MODEL}\ntask: {{train: train.jsonl, eval: eval.jsonl}}\noptimizer: adamw\n"
        )
        yield folder


def measure(name: str, data: Path) -> list[Figure]:
    """Run both sides on a task, in turn for each seed."""
    task = TASKS[name]
    score = partial(scored, task, task.sample(data, held_out=True))
    sides: dict[str, list[Outcome]] = {"zoray": [], "trl": [], "half": []}
    rates = RATES
    with run_folder(task, data) as folder:
        batch = load(folder / "run.yaml").batch_size
        for seed in SEEDS:
            ours = with_zoray(folder, f"seed={seed}", "num_train_epochs=1")
            sides["zoray"].append(score(f"{name}, seed {seed}, Zoray", ours))
            train_trl = partial(with_trl, folder, ours.seconds[-1], seed)
            by_rate = {rate: score(f"TRL at {rate}", train_trl(learning_rate=rate)) for rate in rates}
            _, best = max((outcome.score, rate) for rate, outcome in by_rate.items())
            sides["trl"].append(by_rate[best])
            if seed == SEEDS[0]:
                figures = [Figure(f"{name}: rates", rates=rates, scores=[each.score for each in by_rate.values()])]
            rates = (best,)
            steps = max(1, sum(seconds <= by_rate[best].seconds / 2 for seconds in ours.seconds))
            shorter = with_zoray(folder, f"seed={seed}", f"max_steps={steps}", f"batch_size={batch}")
            sides["half"].append(score("Zoray in half", shorter))
    for side, outcomes in sides.items():
        scores, spent, steps = zip(*outcomes, strict=True)
        figures.append(Figure(f"{name}: {side}", scores=scores, mean=fmean(scores), seconds=fmean(spent), steps=steps))
    return figures


def main() -> None:
    """Measure each task, and record its figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # for both sides, as in a replica
    keep_freed_memory()
    with run_folder(TASKS["intents"], arguments.data) as folder:  # no run's time includes the imports
        with_zoray(folder, "max_steps=1", "batch_size=2")
        with_trl(folder, 0.0, 0, per_device_train_batch_size=1)
    for name in arguments.tasks:
        record(__file__, measure(name, arguments.data))


if __name__ == "__main__":
    main()
