"""Figures as data. Those of CHAPTER/SCRIPT.py are in CHAPTER/figures/SCRIPT.json, each with its commit and machine."""

from __future__ import annotations

import json
import os
import statistics
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.support import results
from benchmarks.support.common import IS_TINY, commit, cpu_name, versions


def current_origin() -> dict[str, Any]:
    """Return the commit and the machine of what is measured now."""
    return {"commit": commit(), "cpu": cpu_name(), "cores": os.cpu_count(), "versions": versions()}


class Figure:
    """The values of one measurement. A chapter quotes one as `{SCRIPT/KEY/NAME:FORMAT}`.

    Args:
        key: Its name among the script's figures.
        origin: What `current_origin` returned when it was measured, if an earlier command measured it.
        values: Numbers, lists of numbers, or short texts, by name.
    """

    def __init__(self, key: str, origin: dict[str, Any] | None = None, **values: Any) -> None:
        self.key = key
        self.origin = origin
        self.values = values


def compared(ours: float, baseline: float) -> dict[str, float]:
    """Return the values of a figure whose two sides ran once."""
    return {"ours": ours, "baseline": baseline, "ratio": ours / baseline}


def paired(ours: Sequence[float], baseline: Sequence[float]) -> dict[str, float]:
    """Return the medians of two sides that ran in turn, and the median and the range of the pairs' ratios."""
    ratios = [one / other for one, other in zip(ours, baseline, strict=True)]
    medians = {"ours": statistics.median(ours), "baseline": statistics.median(baseline)}
    return medians | {"ratio": statistics.median(ratios), "low": min(ratios), "high": max(ratios)}


def repeated(values: Sequence[float]) -> dict[str, float]:
    """Return the median and the range of a repeated measurement."""
    return {"median": statistics.median(values), "low": min(values), "high": max(values)}


def record(script: str, figures: Iterable[Figure], *, is_trial: bool = False) -> None:
    """Print figures, store them in place of those with the same keys, and write RESULTS.md.

    Args:
        script: The caller's `__file__`.
        is_trial: Whether options have changed the setting that the page describes. The figures are then only printed.
    """
    measured = {}
    for figure in figures:
        values = {name: _rounded(value) for name, value in figure.values.items()}
        print(f"figure {figure.key}: {json.dumps(values)}", flush=True)
        measured[figure.key] = {"values": values, **(figure.origin or current_origin())}
    if is_trial or IS_TINY:
        print("These figures are not recorded: RESULTS.md describes other options.")
        return
    path = Path(script).parent / "figures" / f"{Path(script).stem}.json"
    stored = json.loads(path.read_text("utf-8")) if path.exists() else {}
    # A line for each figure, so that git shows and merges whole figures.
    lines = [f"  {json.dumps(key)}: {json.dumps(figure)}" for key, figure in (stored | measured).items()]
    path.parent.mkdir(exist_ok=True)
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
    try:
        results.write()
    except results.MissingValue as error:  # a later part of the script may measure it
        print(f"The figures are recorded, but RESULTS.md is not written. {error}", file=sys.stderr)


def _rounded(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_rounded(item) for item in value]
    return value if isinstance(value, str | int | None) else float(f"{value:.6g}")
