"""Reads metrics.toml, the one table of a run's metrics.

The exporter, the trackers, the page, Grafana's plain panels and docs/metrics.md are made from it. So a new number of a
step needs only its column in the step's row, and an entry there.
"""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

Unit = Literal["number", "scientific", "share", "seconds", "bytes"]


@dataclass(frozen=True, slots=True)
class Panel:
    """A graph of one metric on the dashboard of a run. Panels of several metrics are composed in k8s/dashboards.py.

    Attributes:
        row: Title of the dashboard's row.
        width: Number of columns, of 24.
    """

    row: str
    title: str
    legend: str
    description: str
    width: int = 8


@dataclass(frozen=True, slots=True)
class Declared:
    """One entry of the table.

    Attributes:
        name: Its name in Prometheus, without `zoray_`.
        kind: Its type in Prometheus, or "none" if only the trackers or the page have it.
        labels: Its labels besides `run`.
        with_privacy: Whether a private run reports it. Nothing that depends on the sampled rows may be reported.
        column: The column of `metrics/steps.jsonl` that the gauge, the tracker and the chart show.
        tracker: The name under which trackers get the column's mean.
        chart: The title of the column's chart on the run's page.
    """

    name: str
    help: str
    kind: Literal["gauge", "counter", "histogram", "none"] = "gauge"
    labels: tuple[str, ...] = ()
    unit: Unit = "number"
    with_privacy: bool = False
    column: str = ""
    tracker: str = ""
    chart: str = ""
    panel: Panel | None = None


def _declared(name: str, keys: dict[str, Any]) -> Declared:
    panel = Panel(**keys["panel"]) if "panel" in keys else None
    converted: dict[str, Any] = {"labels": tuple(keys.get("labels", ())), "panel": panel}
    return Declared(name, **keys | converted)


_TABLE = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))

METRICS = [_declared(name, keys) for name, keys in _TABLE.items()]


def exported() -> list[Declared]:
    """Return the metrics that Prometheus gets."""
    return [metric for metric in METRICS if metric.kind != "none"]
