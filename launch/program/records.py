"""What the folder of a run tells a program: its metrics as a table, and its status without a coordinator."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from actors.metrics.status import RunStatus, evaluation_of
from launch.stored.code import outline
from launch.stored.summary import stored_status
from zoray.errors import ConfigError
from zoray.ledger.evaluation import comparable_rows
from zoray.run.folder import RunFolder, Table


def history(folder: RunFolder, table: Table) -> Any:
    """Return a table of metrics for Arrow. A column is null in the rows that lack it."""
    import pyarrow as pa

    if table not in ("steps", "evaluations"):
        raise ConfigError(f"A run has no table {table!r}.", where="history", advice="Give 'steps' or 'evaluations'.")
    rows = list(folder.rows(table))
    names = dict.fromkeys(["step", *(name for row in rows for name in row)])
    columns = {name: [row.get(name) for row in rows] for name in names}
    metric = outline(folder).metric
    if "loss" in columns:
        columns.setdefault(metric.name, [None if loss is None else metric.value(loss) for loss in columns["loss"]])
    return pa.table(columns)


def full_status(folder: RunFolder) -> RunStatus:
    """Return the status of a run that has no coordinator, with its curve and evaluations. It reads whole tables."""
    from actors.metrics.figures import Curve

    status = stored_status(folder)
    curve = Curve.of((int(row["step"]), row.get("loss", math.nan)) for row in folder.scan("steps"))
    progress = replace(status.progress, curve=curve.points)
    if rows := comparable_rows(folder.rows("evaluations")):
        progress = replace(progress, first=evaluation_of(rows[0]), last=evaluation_of(rows[-1]))
    return replace(status, progress=progress)
