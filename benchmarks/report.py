"""Zoray beside TRL on your GPU, as a report to paste into an issue: make bench-gpu MODEL=OWNER/NAME.

It times the steps of benchmarks.speed.real_length and a run with start-up, and checks that two runs write one ledger.
It needs no data set, and changes no file. Both trainers are loaded at once, so the model must fit twice, beside TRL's
activations. Without a GPU it runs on the CPU, and says so.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch

from benchmarks.speed import real_length
from benchmarks.support import whole_command
from benchmarks.support.commands import train_on_rewards
from benchmarks.support.common import MODEL, commit, machine
from benchmarks.support.figures import Figure
from benchmarks.support.long_work import WORK, passages, write_run
from zoray.errors import ZorayError
from zoray.model.weights.source import find
from zoray.run.folder import RunFolder
from zoray.schema.replica_keys import SourceKeys
from zoray.system.devices import best_dtype

COMMAND_ROWS = 300


class Row(NamedTuple):
    """A line of the report."""

    figure: str
    value: str
    has_failed: bool = False


def rows_of(part: str, title: str, figures: Sequence[Figure]) -> Iterator[Row]:
    """Yield the lines for a part's figures of time, memory and loss."""
    for figure in figures:
        values = figure.values
        if figure.key.endswith("time"):
            timed = "{ratio:.2f}; {ours:.2f} s / {baseline:.2f} s".format_map(values)
            if "low" in values:
                timed += "; pairs from {low:.2f} to {high:.2f}".format_map(values)
            if any(values.get("sampled_tokens", ())):
                timed += "; {:,} and {:,} tokens sampled".format(*values["sampled_tokens"])
            yield Row(f"{title} / TRL's", timed)
            yield Row(
                f"{part}: Zoray's time / that of its matrix products", f"{values['ours'] / values['products']:.2f}"
            )
        elif figure.key.endswith("memory"):
            yield Row(
                f"{part}: peak memory / TRL's", "{ratio:.2f}; {ours:,.0f} MiB / {baseline:,.0f} MiB".format_map(values)
            )
        else:
            yield Row(f"{part}: held-out loss; TRL's", "{ours:.3f}; {baseline:.3f}".format_map(values))


def step(name: str, folder: Path, model: str, keys: Sequence[str]) -> list[Row]:
    """Time the steps of one `WORK`."""
    return list(rows_of(name, WORK[name].figure, real_length.compare(name, folder, model, keys)))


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
    return [*rows_of("command", "`zoray train`", measured), same_ledger("command", [run, again])]


def sampling_twice(folder: Path, model: str, keys: Sequence[str]) -> list[Row]:
    """Run two steps of the completions twice. Sampling and trees have kernels of their own."""
    run_file = write_run("completions", folder, model, [*keys, "max_steps=2"])
    for name in ("first", "second"):
        train_on_rewards(str(run_file), f"run_name={name}", folder=folder)
    return [same_ledger("completions", [RunFolder(folder / "runs" / name) for name in ("first", "second")])]


PARTS: dict[str, Callable[..., list[Row]]] = {
    **{name: partial(step, name) for name in WORK},
    "command": command,
    "ledger": sampling_twice,
}


def measure(part: str, model: str, keys: Sequence[str]) -> list[Row]:
    """Return the rows of a part. If it fails, as for lack of memory, one row says so and the others go on."""
    print(f"measuring: {part}", file=sys.stderr, flush=True)
    try:
        with TemporaryDirectory() as folder:
            return PARTS[part](Path(folder), model, keys)
    except (ZorayError, ChildProcessError, torch.OutOfMemoryError) as error:
        print(error, file=sys.stderr)
        last_line = str(error).strip().splitlines()[-1].replace("|", "/")
        return [Row(part, f"failed: {last_line}", has_failed=True)]


def main() -> int:
    """Print the report. Return 1 if a part has failed, or if two runs differ."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=MODEL, help="a chat model: its folder, or its name on the hub")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("keys", nargs="*", help="overrides for all runs, such as dtype=float32")
    args = parser.parse_args()
    os.environ.pop("OMP_NUM_THREADS", None)
    model = str(Path(args.model).resolve()) if Path(args.model).is_dir() else args.model
    try:
        find(SourceKeys(model, None, False), weights=False)
    except ZorayError as error:
        parser.error(str(error))
    keys = args.keys
    device = "**No GPU was found, so this ran on the CPU.**"
    if torch.cuda.is_available():
        keys = ["gpus_per_replica=1", "replicas=1", f"dtype={best_dtype()}", *keys]
        size = torch.cuda.get_device_properties(0).total_memory / 2**30
        device = f"{torch.cuda.get_device_name()}, {size:.0f} GiB, CUDA {torch.version.cuda}"
    measured = [row for part in args.parts for row in measure(part, model, keys)]
    settings = " ".join([f"model={args.model}", *keys])
    versions = f"{machine()}, trl {version('trl')}; commit {commit()}"
    table = "\n".join(["| figure | measured |", "|---|---|", *(f"| {row.figure} | {row.value} |" for row in measured)])
    print("\n\n".join(["## Zoray beside TRL", device, versions, f"`{settings}`", table]))
    return int(any(row.has_failed for row in measured))


if __name__ == "__main__":
    sys.exit(main())
