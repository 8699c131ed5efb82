"""`trainable: head` at its defaults, beside a solved logistic regression and one epoch of `peft`.

    python -m benchmarks.spsa.head DATA [TASK ...]

DATA has the folders trec and polite, with train.jsonl and validation.jsonl. A task has label words, no few-shot
examples, and the first rows of both files. In polite, the two answers of a pair are two rows. No default was chosen
on that task.

The regression reads the same frozen model, standardizes its hidden states, and is solved by L-BFGS. `peft` trains LoRA
of rank 8 on all linear layers with AdamW, at its best rate in `learning.supervised`. All run in turn, in float32 on one
thread, without Ray. A time is the process's CPU time from the loaded model to the last step, without evaluations.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from benchmarks.support.common import MODEL, sized
from benchmarks.support.figures import Figure, record
from benchmarks.support.learning_tasks import LORA, lora_steps
from tests.support.local_run import LocalRun
from zoray.model.forward.batch import Batch
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.step.loading.load import load_model
from zoray.step.loading.task import load_task
from zoray.step.trainables.linear_probe import head_inputs

TASKS: dict[str, dict[str, Any]] = {
    "trec": {"template": "trec", "prompt": "Question: {text}\nType:"},
    "polite": {"kind": "classification", "prompt": "{text}\nTone:", "label_words": {0: "neutral", 1: "polite"}},
}
ROWS = sized({"trec": 480, "polite": 160}, {"trec": 48, "polite": 32})
HELD_OUT = 200

WEIGHT_DECAYS = (0.01, 0.1)
PEFT_RATE = 0.003
BATCH_SIZE = 16


def write_run(data: Path, name: str, folder: Path) -> Path:
    """Write a task's rows and its run file into a folder, and return that file."""
    for split, count in (("train", ROWS[name]), ("validation", HELD_OUT)):
        rows = [json.loads(line) for line in (data / name / f"{split}.jsonl").read_text().splitlines()]
        if name == "polite":
            columns = list(enumerate(("rejected", "chosen")))
            rows = [{"text": pair[column], "label": label} for pair in rows for label, column in columns]
        (folder / f"{split}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows[:count]))
    task = TASKS[name] | {"score_trained_rows": True, "train": "train.jsonl", "eval": "validation.jsonl"}
    path = folder / "run.yaml"
    path.write_text(json.dumps({"model": MODEL, "task": task, "trainable": "head"}))
    return path


def solved(features: torch.Tensor, labels: torch.Tensor, weight_decay: float) -> torch.nn.Linear:
    """Return the layer that minimizes the mean cross entropy plus weight_decay / 2 times its squared weights."""
    layer = torch.nn.Linear(features.shape[1], int(labels.max()) + 1, dtype=features.dtype)
    optimizer = torch.optim.LBFGS(layer.parameters(), max_iter=1000, history_size=20, line_search_fn="strong_wolfe")

    def objective() -> torch.Tensor:
        optimizer.zero_grad()
        loss = functional.cross_entropy(layer(features), labels) + weight_decay / 2 * layer.weight.square().sum()
        loss.backward()
        return loss.detach()

    optimizer.step(objective)
    return layer.requires_grad_(False)


def regression(name: str, run: LocalRun) -> Figure:
    """Return the regression's scores at each weight decay, and the time of reading and of both solutions."""
    task = run.task

    def read(batches: list[Batch]) -> tuple[torch.Tensor, torch.Tensor]:
        hidden = torch.cat([head_inputs(run.model.model, batch, None) for batch in batches])
        return hidden.double(), torch.cat([batch["right"] for batch in batches])

    started = time.process_time()
    order = task.longest_first(np.arange(task.train_size))
    hidden, labels = read([task.batch(ids) for ids in order.reshape(-1, BATCH_SIZE)])
    deviation, mean = torch.std_mean(hidden, 0)
    layers = [solved((hidden - mean) / deviation, labels, weight_decay) for weight_decay in WEIGHT_DECAYS]
    seconds = time.process_time() - started
    hidden, labels = read([task.eval_batch(number) for number in range(task.eval_batches)])
    outputs = [layer((hidden - mean) / deviation) for layer in layers]
    accuracies = [float((logits.argmax(1) == labels).double().mean()) for logits in outputs]
    losses = [float(functional.cross_entropy(logits, labels)) for logits in outputs]
    return Figure(f"{name}-regression", accuracy=accuracies, loss=losses, seconds=seconds)


def measure(name: str, path: Path) -> Iterator[Figure]:
    """Yield the figure of each trainer on a task. `peft` runs on TREC alone."""
    config = load(path)
    task = load_task(config, load_tokenizer(config.model_keys))
    model = load_model(config)
    started = time.process_time()
    run = LocalRun(config, task, model)
    reading = time.process_time() - started
    result = run.evaluate()
    yield Figure(f"{name}-untrained", accuracy=result.accuracy, loss=result.loss)
    started = time.process_time()
    list(run.steps())
    of_head = reading + time.process_time() - started
    result = run.evaluate()
    yield Figure(f"{name}-head", accuracy=result.accuracy, loss=result.loss, seconds=of_head, reading=reading)
    yield regression(name, run)
    if name == "trec":
        run = LocalRun(load(path, ["method=curvature", LORA, f"max_steps={task.train_size // BATCH_SIZE}"]))
        started = time.process_time()
        list(lora_steps(run.config, run.model, run.task, PEFT_RATE, BATCH_SIZE, packed=True))
        seconds = time.process_time() - started
        result = run.evaluate()
        share = of_head / seconds
        yield Figure(f"{name}-peft", accuracy=result.accuracy, loss=result.loss, seconds=seconds, share_of_head=share)


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help="default: all")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    for name in args.tasks:
        with tempfile.TemporaryDirectory() as folder:
            for figure in measure(name, write_run(args.data, name, Path(folder))):
                record(__file__, [figure])


if __name__ == "__main__":
    main()
