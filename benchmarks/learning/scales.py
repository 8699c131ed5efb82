"""What the scales of a 4-bit model learn.

    python -m benchmarks.learning.scales DATA FOLDER [options]

DATA is the folder of data sets. The model is quantized to NF4 as it loads. Every run has the default rates, and is a
new process on one core, without Ray. FOLDER keeps its result for this commit, so a second call runs only what is
missing.

- E2E with `adamw`: the fall of the eval loss, beside that of LoRA of rank 8 on all linear layers.
- SST-2 with SPSA, and no backward pass: the accuracy before and after, on the same examples.
"""

from __future__ import annotations

import argparse
import json
import math
import multiprocessing
import os
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.common import MODEL, SUPPORT, commit
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import load
from zoray.schema import RunConfig

RANK = 8
"""LoRA's rank. On E2E it learns more than the default of 2, and it has more weights than the model has scales."""

_TASKS = {
    "e2e": ["task.kind=causal_lm", "task.prompt={facts}\nText:", "optimizer=adamw", "batch_size=8"],
    "sst2": ["task.template=sst2", "method=curvature"],
}


def configure(data: Path, task: str, keys: list[str]) -> RunConfig:
    """The run of a task, whose folder under `data` has train.jsonl and validation.jsonl."""
    folder = (data / task).resolve()
    files = [f"task.train={folder / 'train.jsonl'}", f"task.eval={folder / 'validation.jsonl'}"]
    model = [f"model={MODEL}", "quantization.bits=4", "trainable=scales"]
    return load(SUPPORT / "learning.yaml", [*model, *files, *_TASKS[task], *keys])


def losses(data: Path, keys: list[str]) -> dict[str, float]:
    """The eval loss of E2E before and after a run, and the number of trained weights."""
    run = LocalRun(configure(data, "e2e", keys))
    before = run.evaluate().loss
    list(run.steps())
    return {"before": before, "after": run.evaluate().loss, "trained": run.replica.layout.numel}


def predictions(data: Path, keys: list[str]) -> dict[str, Any]:
    """Which held-out examples of SST-2 are right before and after a run, and its forward passes of an example."""
    run = LocalRun(configure(data, "sst2", keys))

    def are_right() -> list[int]:
        batches = map(run.batches.of_evaluation, range(run.task.eval_batches))
        return torch.cat([run.replica.evaluate(batch).correct for batch in batches]).int().tolist()

    before = are_right()
    steps = len(list(run.steps()))
    return {"before": before, "after": are_right(), "examples": steps * run.config.plan.examples}


Measure = Callable[[Callable[[Path, list[str]], Any], list[str]], Any]


def remembering(data: Path, folder: Path) -> Measure:
    """Return what calls one of the functions above in a new process, unless the folder has its result."""

    def measure(function: Callable[[Path, list[str]], Any], keys: list[str]) -> Any:
        path = folder / f"{' '.join([commit(), function.__name__, *keys])}.json"
        if not path.exists():
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                result = pool.apply(function, (data, keys))
            path.write_text(json.dumps(result))
        return json.loads(path.read_text())

    return measure


def beside_lora(measure: Measure, steps: int, examples: int) -> Figure:
    """The figure of E2E."""
    keys = [f"max_steps={steps}", f"max_eval_samples={examples}"]
    ours = measure(losses, keys)
    lora = measure(losses, [*keys, f"trainable={{lora: {{r: {RANK}}}}}"])
    return Figure(
        "e2e",
        steps=steps,
        before=ours["before"],
        ours=ours["after"],
        baseline=lora["after"],
        weights=[ours["trained"], lora["trained"]],
    )


def accuracy(measure: Measure, steps: int, examples: int) -> Figure:
    """The figure of SST-2. The rise has the standard error of paired differences."""
    result = measure(predictions, [f"max_steps={steps}", f"max_eval_samples={examples}"])
    before, _ = _percent(result["before"])
    after, _ = _percent(result["after"])
    _, error = _percent([new - old for old, new in zip(result["before"], result["after"], strict=True)])
    return Figure("sst2", steps=steps, examples=result["examples"], before=before, after=after, rise_error=error)


def _percent(values: list[int]) -> tuple[float, float]:
    return 100 * statistics.mean(values), 100 * statistics.stdev(values) / math.sqrt(len(values))


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--adamw-steps", type=int, default=100)
    parser.add_argument("--spsa-steps", type=int, default=50)
    parser.add_argument("--e2e-examples", type=int, default=200, help="held-out ones")
    parser.add_argument("--sst2-examples", type=int, default=872, help="held-out ones")
    args = parser.parse_args()
    args.folder.mkdir(parents=True, exist_ok=True)
    os.environ["OMP_NUM_THREADS"] = "1"
    measure = remembering(args.data, args.folder)
    figures = [
        beside_lora(measure, args.adamw_steps, args.e2e_examples),
        accuracy(measure, args.spsa_steps, args.sst2_examples),
    ]
    record(__file__, figures)


if __name__ == "__main__":
    main()
