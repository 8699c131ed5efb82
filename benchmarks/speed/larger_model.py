"""SmolLM2-1.7B: a command's time beside TRL's, and a tool that it calls itself.

    python -m benchmarks.speed.larger_model DATA

DATA is the folder of data sets. Both parts need 9 GiB of memory.

- `time`: 20 steps of two rows of E2E with the defaults, on all cores. They are one epoch, so both sides read the same
  rows. TRL groups them by length, and runs without checkpointing. Both evaluate before and after.
- `tool`: the system prompt describes a function. The reward is 1 if the model's last turn answers with the product.
"""

from __future__ import annotations

import argparse
import json
import os
import random
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.speed.whole_command import RUN_FILE, read_e2e, train_trl, train_zoray, write_data
from benchmarks.support.commands import rows, train_on_rewards
from benchmarks.support.common import LARGER_MODEL, sized, write_rows
from benchmarks.support.figures import Figure, compared, record
from zoray.run.folder import RunFolder

BATCH_SIZE = 2
TIMED_HELD_OUT = 8

TOOL_STEPS = sized(8, 2)
TOOL_HELD_OUT = 16
SYSTEM_PROMPT = 'You can call a function: <tool_call>[{"name": "multiply", "arguments": {"a": A, "b": B}}]</tool_call>'


def time_figures(folder: Path, model: str, data: Path) -> list[Figure]:
    """Run `zoray train`, and then TRL's script."""
    train, held_out = (read_e2e(data / "e2e" / f"{split}.jsonl") for split in ("train", "validation"))
    write_data(folder, train[: RUN_FILE["max_steps"] * BATCH_SIZE], held_out[:TIMED_HELD_OUT])
    os.environ.pop("OMP_NUM_THREADS", None)
    ours, run = train_zoray(folder, model, [f"batch_size={BATCH_SIZE}", "learning_rate=null"])
    theirs = train_trl(run, folder / "grouped by length")
    in_steps = sum(row["seconds"] for row in rows(run.path))
    return [
        Figure("time", **compared(ours.seconds, theirs.seconds), in_steps=in_steps),
        Figure("memory", **compared(ours.peak / 2**20, theirs.peak / 2**20)),
    ]


def questions(count: int) -> list[dict[str, Any]]:
    """Return different products of a number with three digits and one with two."""
    draws = random.Random(0)
    pairs = zip(draws.sample(range(101, 1000), count), draws.choices(range(12, 100), k=count), strict=True)
    system = {"role": "system", "content": SYSTEM_PROMPT}
    return [
        {"prompt": [system, {"role": "user", "content": f"What is {a} times {b}?"}], "product": a * b} for a, b in pairs
    ]


def tool_figures(folder: Path, model: str, data: Path) -> list[Figure]:
    """Train with the default rate, on one prompt a step."""
    asked = questions(TOOL_STEPS + TOOL_HELD_OUT)
    write_rows(folder / "train.jsonl", asked[:TOOL_STEPS])
    write_rows(folder / "eval.jsonl", asked[TOOL_STEPS:])
    task = {
        "prompts": "train.jsonl",
        "eval": "eval.jsonl",
        "tools": ["benchmarks.support.episode_tools:multiply"],
        "reward": "benchmarks.support.episode_tools:names_product",
        "max_turns": 2,
        "max_new_tokens": 40,
    }
    keys = {"model": model, "task": task, "optimizer": "adamw", "batch_size": 1, "max_steps": TOOL_STEPS}
    (folder / "run.yaml").write_text(json.dumps(keys))
    train_on_rewards("run.yaml", "run_name=tool", folder=folder)
    run = RunFolder(folder / "runs" / "tool")
    first, *_, last = run.rows("evaluations")
    steps = rows(run.path)
    rewards = [abs(step["loss"]) for step in steps]
    calls = [step["tool_calls"] for step in steps]
    return [Figure("tool", before=abs(first["loss"]), after=abs(last["loss"]), rewards=rewards, calls=calls)]


PARTS = {"time": time_figures, "tool": tool_figures}


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--model", default=LARGER_MODEL)
    parser.add_argument("--keep", type=Path, help="a folder for the runs, in place of a temporary one")
    args = parser.parse_args()
    for part in args.parts:
        with TemporaryDirectory() as name:
            folder = (args.keep or Path(name)).resolve() / part
            folder.mkdir(parents=True)
            measured = PARTS[part](folder, args.model, args.data)
        record(__file__, measured, is_trial=args.model != LARGER_MODEL)


if __name__ == "__main__":
    main()
