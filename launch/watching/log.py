"""`zoray ledger`: the ledger as a table, as JSON lines, or as a Parquet file."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from actors.protocol.attendance import site_columns
from launch.stored.result_files import require_replaceable
from launch.stored.summary import to_json
from launch.terminal.console import plain_console
from launch.watching.batch_advice import show_schedule, size_columns
from zoray.errors import ConfigError, RunError
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.step.codecs.slopes import commit_integers

_SHOWN = ("step", "loss", "learning_rate", "gradient_rms", "norm", "seconds")
_METRICS = ("learning_rate", "gradient_rms", "seconds")
_ROWS_AT_ONCE = 256
_TERMS_AT_ONCE = 1 << 24


def log(
    run: str,
    as_json: bool,
    parquet: Path | None,
    last: int | None,
    output_dir: str,
    schedule: bool = False,
    trust: bool = False,
) -> None:
    """Show the commits of a run, with the metrics of their steps if there are any.

    Neither the model nor the data are needed, and config.yaml only for `schedule`.

    Args:
        schedule: Whether to show the schedule of the steps' sizes instead.
        trust: Whether to import the run's own optimizer, loss and task, without which it has no schedule.
    """
    if schedule and (parquet is not None or last is not None):
        what = "--parquet and --last are for the table of steps, and a schedule covers the whole run."
        raise ConfigError(what, where="--schedule", advice="leave them out")
    folder = RunFolder.find(run, output_dir)
    console = plain_console()
    ledger = open_ledger(folder)
    if schedule:
        show_schedule(folder, ledger, as_json, trust)
        return
    start = max(0, ledger.next_step - last) if last else 0
    if start < ledger.first_step:
        start = ledger.first_step
        plain_console(stderr=True).print(f"note: the run is compacted, and has no commits before step {start}")
    rows = _rows(ledger, start, folder)
    if parquet is not None:
        require_replaceable(parquet, "--parquet")
        console.print(f"{_write_parquet(rows, parquet)} commits: {parquet}")
    elif as_json:
        for row in rows:
            print(to_json({**row, "coefficients": row["coefficients"].tolist()}))
    else:
        lists = site_columns(ledger.header)
        shown = [*_SHOWN, *(name for name in size_columns(ledger) if name != "gain")]
        table = Table(*shown, "hash", *lists, box=None, pad_edge=False)
        for row in rows:
            numbers = (_cell(row[name]) for name in shown)
            table.add_row(*numbers, row["hash"][:12], *(" ".join(row[name]) for name in lists))
        console.print(table)


def open_ledger(folder: RunFolder, quick: bool = True) -> Ledger:
    """Open the ledger of a run for reading, and print its warnings on standard error. See `Ledger.open` for `quick`."""
    if folder.store.in_progress() and not folder.store.has_ledger():
        raise RunError(f"The run {folder.name} is still starting.", where=folder.address, advice="try again soon")
    folder.require_ledger()
    ledger = folder.open_ledger(quick=quick)
    for text in ledger.warnings:
        plain_console(stderr=True).print(f"warning: {text}")
    return ledger


def _rows(ledger: Ledger, start: int, folder: RunFolder) -> Iterator[dict[str, Any]]:
    """Yield the row of each commit from `start` on. All rows have the same columns."""
    lists = site_columns(ledger.header)
    sizes = size_columns(ledger)
    metrics = {int(row["step"]): row for row in folder.rows("steps")}
    is_private = "privacy.epsilon" in ledger.header.get("mathematics", {})
    for commit in ledger.commits(start):
        coefficients = commit_integers(commit)
        yield {
            "step": commit.step,
            **{name: read(commit) for name, read in sizes.items()},
            "loss": math.nan if is_private else commit.loss,
            "eta": commit.eta,
            **commit.columns(),
            "decay": commit.decay,
            "terms": len(coefficients),
            "norm": math.sqrt(np.square(coefficients, dtype=np.int64).sum()),
            "applied": commit.applied,
            **{name: read(commit) for name, read in lists.items()},
            **{name: metrics.get(commit.step, {}).get(name, math.nan) for name in _METRICS},
            "coefficients": coefficients,
            "hash": commit.hash.hex(),
        }


def _write_parquet(rows: Iterator[dict[str, Any]], path: Path) -> int:
    """Write the rows, a few at a time, and return their number."""
    import pyarrow as pa
    import pyarrow.parquet

    def next_table() -> Any:
        batch = list(islice(rows, 1))
        if batch:
            batch += islice(rows, min(_ROWS_AT_ONCE, _TERMS_AT_ONCE // max(1, batch[0]["terms"])))
        return pa.Table.from_pylist([{**row, "coefficients": row["coefficients"].astype(np.int64)} for row in batch])

    table = next_table()
    count = 0
    try:
        with pa.parquet.ParquetWriter(path, table.schema) as writer:
            while len(table):
                writer.write_table(table.cast(writer.schema))
                count += len(table)
                table = next_table()
    except OSError as error:
        raise RunError(f"The Parquet file cannot be written: {error}.", where=str(path)) from error
    return count


def _cell(value: Any) -> str:
    if not math.isfinite(value):
        return "-"
    return str(value) if isinstance(value, int) else f"{value:.5g}"
