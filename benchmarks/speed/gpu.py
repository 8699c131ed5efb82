"""Zoray beside TRL on a GPU, as a report to paste into an issue: make bench-gpu MODEL=OWNER/NAME, or SHAPE=8b.

Each of the `STEPS` is timed at Zoray's defaults, with its commit and without Ray. Both sides have a process of their
own, and take their steps in turn. They read the same rows twice, and the second epoch counts: in the first, Zoray
captures its graphs, and both compile their kernels. The figure is the mean of a step.

TRL has the same adapter, Liger's kernels, batches of like length, and no gradient checkpointing. It samples with
transformers: vLLM is not tried. It has no SPSA, so there the peer is as many plain forwards of as many rows.

Two more parts time a run with its start-up, and check that two runs write one ledger. No data set is needed. Both sides
are loaded at once, so the model must fit twice, beside TRL's activations. With a SHAPE, the model has random weights
and MODEL's tokenizer, and the figures are recorded for RESULTS.md. Without a GPU it runs on the CPU, and says so.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch

from benchmarks.support import whole_command
from benchmarks.support.commands import train_on_rewards
from benchmarks.support.common import MODEL, commit, machine, sized, write_rows
from benchmarks.support.figures import Figure, compared, current_origin, record
from benchmarks.support.long_work import passages, write_run
from benchmarks.support.random_models import SHAPES, write_random_model
from benchmarks.support.stepper import PLAIN_FORWARDS, stepper
from zoray.errors import ZorayError
from zoray.model.weights.source import find
from zoray.run.folder import RunFolder
from zoray.run_file.load import dump, load
from zoray.schema.replica_keys import SourceKeys
from zoray.system.devices import best_dtype

COMMAND_ROWS = 300
BATCH = 16


class Step(NamedTuple):
    """A kind of step.

    Attributes:
        tokens: The mean length of a row. Lengths vary by up to a half, except for the longest kind.
        epoch: The number of steps that are timed.
    """

    title: str
    tokens: int
    epoch: int
    keys: Sequence[str]


_SFT = ["optimizer=adamw", f"batch_size={BATCH}", "task.max_length=2048"]
_REWARD = ["task.kind=reward", "task.reward=zoray.rewards:overlap", "task.prompt='{prompt}'"]

STEPS = {
    "short": Step("AdamW, 16 rows of about 64 tokens", 64, 16, _SFT),
    "medium": Step("AdamW, 16 rows of about 176 tokens", 176, 16, _SFT),
    "long": Step("AdamW, 16 rows of 2,048 tokens", 2040, 2, _SFT),
    "spsa": Step("`calibrated`, rows of about 64 tokens", 64, 16, ["trainable=calibrated"]),
    "sampling": Step(
        "policy gradients, 32 completions of 128 tokens",
        64,
        2,
        ["optimizer=adamw", "batch_size=4", "learning_rate=1e-6", "task.max_new_tokens=128", *_REWARD],
    ),
}


class Row(NamedTuple):
    """A line of the report, and the figure that it shows, if that can be recorded."""

    title: str
    value: str
    has_failed: bool = False
    figure: Figure | None = None


def write_step(name: str, folder: Path, model: str, keys: Sequence[str]) -> Path:
    """Write the rows and the run file of one of the `STEPS`, and return the run file."""
    step = STEPS[name]
    rng = random.Random(0)
    count = step.epoch * (4 if name == "sampling" else BATCH)
    texts = passages(model, step.tokens // (2 if name == "long" else 8))
    rows = []
    for _ in range(count):
        parts = [next(texts) for _ in range(2 if name == "long" else rng.randint(4, 12))]
        cut = len(parts) // 3 or 1
        rows.append({"prompt": "".join(parts[:cut]), "completion": "".join(parts[cut:])})
    if name == "sampling":
        rows = [{"prompt": "".join(row.values()), "answer": row["completion"]} for row in rows]
    write_rows(folder / "rows.jsonl", rows)
    run_file = folder / "run.yaml"
    run_file.write_text(json.dumps({"model": model, "task": {"train": "rows.jsonl"}, "max_steps": 2 * step.epoch}))
    run_file.write_text(dump(load(run_file, ["replicas=1", *step.keys, *keys])))
    return run_file


def peer_of(name: str) -> dict[str, Any]:
    """Return TRL's fastest settings. Long rows need smaller batches, since nothing is checkpointed."""
    if name == "spsa":
        return PLAIN_FORWARDS
    settings: dict[str, Any] = {"use_liger_kernel": torch.cuda.is_available()}
    if name == "long":
        return settings | {"per_device_train_batch_size": 4, "gradient_accumulation_steps": BATCH // 4}
    return settings if name == "sampling" else settings | {"train_sampling_strategy": "group_by_length"}


def step(name: str, folder: Path, model: str, keys: Sequence[str]) -> list[Row]:
    """Time one of the `STEPS`."""
    run_file = write_step(name, folder, model, keys)
    epoch = sized(STEPS[name].epoch, 1)
    with stepper(run_file) as of_zoray, stepper(run_file, peer_of(name)) as of_peer:
        ours, theirs = zip(*[(of_zoray(), of_peer()) for _ in range(2 * epoch)][epoch:], strict=True)
    values = compared(*(fmean(one.seconds for one in side) for side in (ours, theirs)))
    values |= {"gib": ours[-1].peak / 2**30, "baseline_gib": theirs[-1].peak / 2**30}
    shown = "{ratio:.2f}; {ours:.3f} s / {baseline:.3f} s; {gib:.1f} GiB / {baseline_gib:.1f} GiB".format_map(values)
    if name == "sampling":
        shown += "; {:,} / {:,} tokens sampled".format(*(sum(one.generated for one in side) for side in (ours, theirs)))
    return [Row(STEPS[name].title, shown, figure=Figure(name, **values))]


def same_ledger(what: str, runs: Sequence[RunFolder]) -> Row:
    """Return the row that shows whether the commits of two runs are the same bytes."""
    first, second = ((run.ledger / "commits.bin").read_bytes() for run in runs)
    figure = f"{what}: two runs write one ledger"
    return Row(figure, "yes" if first == second else "no", has_failed=first != second)


def command(folder: Path, model: str, keys: Sequence[str]) -> list[Row]:
    """Time a run with its start-up on rows of about E2E's length, and run it again."""
    texts = passages(model, 30)
    data = [{"prompt": next(texts), "completion": next(texts)} for _ in range(COMMAND_ROWS)]
    whole_command.write_data(folder, data[whole_command.HELD_OUT :], data)
    measured, run = whole_command.compare(folder, model, keys, ["grouped by length"])
    _, again = whole_command.train_zoray(folder, model, keys, "again")
    rows = []
    for figure in measured:
        ratio = f"{figure.values['ratio']:.2f}; " if "ratio" in figure.values else ""  # losses have none
        rows.append(
            Row(f"`zoray train`: {figure.key}", ratio + "{ours:,.3f} / {baseline:,.3f}".format_map(figure.values))
        )
    return [*rows, same_ledger("command", [run, again])]


def sampling_twice(folder: Path, model: str, keys: Sequence[str]) -> list[Row]:
    """Run two steps of the completions twice. Sampling and trees have kernels of their own."""
    run_file = write_run("completions", folder, model, [*keys, "max_steps=2"])
    for name in ("first", "second"):
        train_on_rewards(str(run_file), f"run_name={name}", folder=folder)
    return [same_ledger("completions", [RunFolder(folder / "runs" / name) for name in ("first", "second")])]


PARTS: dict[str, Callable[..., list[Row]]] = {
    **{name: partial(step, name) for name in STEPS},
    "command": command,
    "ledger": sampling_twice,
}


def measure(part: str, model: str, keys: Sequence[str]) -> list[Row]:
    """Return the rows of a part. If it fails, as for lack of memory, one row says so and the others go on."""
    print(f"measuring: {part}", file=sys.stderr, flush=True)
    try:
        with TemporaryDirectory() as folder:
            rows = PARTS[part](Path(folder), model, keys)
    except (ZorayError, ChildProcessError, torch.OutOfMemoryError) as error:
        print(error, file=sys.stderr)
        last_line = str(error).strip().splitlines()[-1].replace("|", "/")
        return [Row(part, f"failed: {last_line}", has_failed=True)]
    for row in rows:
        print(f"{row.title}: {row.value}", file=sys.stderr, flush=True)
    return rows


def main() -> int:
    """Print the report. Return 1 if a part has failed, or if two runs differ."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=MODEL, help="a chat model: its folder, or its name on the hub")
    parser.add_argument("--shape", choices=SHAPES, help="take a model of this shape with random weights")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("keys", nargs="*", help="overrides for all runs, such as dtype=float32")
    args = parser.parse_args()
    os.environ.pop("OMP_NUM_THREADS", None)
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    model = str(Path(args.model).resolve()) if Path(args.model).is_dir() else args.model
    try:
        find(SourceKeys(model, None, False), weights=False)
    except ZorayError as error:
        parser.error(str(error))
    keys = args.keys
    device = "**No GPU was found, so this ran on the CPU.**"
    if has_gpu := torch.cuda.is_available():
        keys = ["gpus_per_replica=1", "replicas=1", f"dtype={best_dtype()}", *keys]
        size = torch.cuda.get_device_properties(0).total_memory / 2**30
        device = f"{torch.cuda.get_device_name()}, {size:.0f} GiB, CUDA {torch.version.cuda}"
    with TemporaryDirectory() as folder:
        if args.shape:
            write_random_model(args.shape, model, Path(folder))
        measured = [row for part in args.parts for row in measure(part, folder if args.shape else model, keys)]
    settings = " ".join([f"model={args.shape or args.model}", *keys])
    versions = f"{machine()}, trl {version('trl')}; commit {commit()}"
    lines = ["| figure | Zoray / its peer |", "|---|---|", *(f"| {row.title} | {row.value} |" for row in measured)]
    print("\n\n".join(["## Zoray beside TRL", device, versions, f"`{settings}`", "\n".join(lines)]))
    if has_gpu and args.shape and not args.keys:
        origin = current_origin() | {"cpu": torch.cuda.get_device_name()}
        figures = (row.figure for row in measured if row.figure)
        record(__file__, [Figure(f"{figure.key}-{args.shape}", origin, **figure.values) for figure in figures])
    return int(any(row.has_failed for row in measured))


if __name__ == "__main__":
    sys.exit(main())
