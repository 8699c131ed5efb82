"""SmolLM2-1.7B: a command's time beside TRL's, and a tool that it calls itself. python -m benchmarks.larger_model DATA.

DATA is that of benchmarks.learning, whose task `e2e-1.7b` has the held-out loss. Both parts need 9 GiB of memory.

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

from benchmarks import tiny
from benchmarks.commands import rows, start
from benchmarks.common import LARGER_MODEL, Row, write_section
from benchmarks.whole_command import RUN_FILE, read_e2e, train_trl, train_zoray, watch, write_data
from zoray._core.run.folder import RunFolder

BATCH_SIZE = 2
TIMED_HELD_OUT = 8

TOOL_STEPS = 8
TOOL_HELD_OUT = 16
SYSTEM_PROMPT = 'You can call a function: <tool_call>[{"name": "multiply", "arguments": {"a": A, "b": B}}]</tool_call>'


def time_rows(folder: Path, model: str, data: Path) -> list[Row]:
    """Run `zoray train`, and then TRL's script."""
    train, held_out = (read_e2e(data / "e2e" / f"{split}.jsonl") for split in ("train", "validation"))
    write_data(folder, train[: RUN_FILE["max_steps"] * BATCH_SIZE], held_out[:TIMED_HELD_OUT])
    os.environ.pop("OMP_NUM_THREADS", None)
    ours, run = train_zoray(folder, model, [f"batch_size={BATCH_SIZE}", "learning_rate=null"])
    theirs = train_trl(run, folder / "grouped by length")
    ratio = ours.seconds / theirs.seconds
    in_steps = sum(row["seconds"] for row in rows(run.path))
    timed = f"{ratio:.2f}; {ours.seconds:.0f} s / {theirs.seconds:.0f} s; Zoray's steps take {in_steps:.0f} s"
    memory = f"{ours.peak / theirs.peak:.2f}; {ours.peak / 2**20:,.0f} MiB / {theirs.peak / 2**20:,.0f} MiB"
    return [
        Row("20 steps on E2E, with the start: `zoray train` / TRL", timed, "≤ 0.85", ratio <= 0.85),
        Row("their peak memory, of all processes", memory, "reported", None),
    ]


def questions(count: int) -> list[dict[str, Any]]:
    """Return different products of a number with three digits and one with two."""
    draws = random.Random(0)
    pairs = zip(draws.sample(range(101, 1000), count), draws.choices(range(12, 100), k=count), strict=True)
    system = {"role": "system", "content": SYSTEM_PROMPT}
    return [
        {"prompt": [system, {"role": "user", "content": f"What is {a} times {b}?"}], "product": a * b} for a, b in pairs
    ]


def tool_rows(folder: Path, model: str, data: Path) -> list[Row]:
    """Train with the default rate, on one prompt a step."""
    asked = questions(TOOL_STEPS + TOOL_HELD_OUT)
    tiny.write_rows(folder / "train.jsonl", asked[:TOOL_STEPS])
    tiny.write_rows(folder / "eval.jsonl", asked[TOOL_STEPS:])
    task = {
        "prompts": "train.jsonl",
        "eval": "eval.jsonl",
        "tools": ["benchmarks.episode_tools:multiply"],
        "reward": "benchmarks.episode_tools:names_product",
        "max_turns": 2,
        "max_new_tokens": 40,
    }
    keys = {"model": model, "task": task, "optimizer": "adamw", "batch_size": 1, "max_steps": TOOL_STEPS}
    (folder / "run.yaml").write_text(json.dumps(keys))
    watch(start(folder, "train", "run.yaml", "run_name=tool"), folder / "output.txt")
    run = RunFolder(folder / "runs" / "tool")
    first, *_, last = run.rows("evaluations")
    before, after = -first["loss"], -last["loss"]
    steps = rows(run.path)

    def by_step(column: str, sign: int = 1) -> str:
        return ", ".join(f"{sign * step[column] + 0:.2f}" for step in steps)

    rewards = f"{before + 0:.2f}; {after:.2f}"
    figure = f"a tool: reward on {TOOL_HELD_OUT} held-out questions, before; after {TOOL_STEPS} steps of 8 episodes"
    return [
        Row(figure, rewards, "rises", after > before),
        Row("reward in each step", by_step("loss", -1), "reported", None),
        Row("calls of an episode in each step", by_step("tool_calls"), "reported", None),
    ]


PARTS = {"time": time_rows, "tool": tool_rows}


def main() -> None:
    """Add rows to the section `larger-model` of RESULTS.md."""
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
        write_section("larger-model", "SmolLM2-1.7B", "python -m benchmarks.larger_model DATA", measured, add=True)


if __name__ == "__main__":
    main()
