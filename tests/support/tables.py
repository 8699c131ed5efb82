"""A small table with labels that a tiny model can learn, and a run file for it."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

from tests.support.paths import MODEL
from zoray.run_file.yaml12 import dump_yaml

LABELS = ("bad", "good", "long")


def labeled_rows(count: int, first: int = 0) -> list[dict[str, str]]:
    """Return rows whose label is their text's last word. The first class is as frequent as the others together."""
    labels = (LABELS[max(0, number % 4 - 1)] for number in range(first, first + count))
    return [{"text": f"film {number} is {label}", "label": label} for number, label in enumerate(labels, first)]


def write_csv(path: Path, rows: list[dict[str, Any]]) -> str:
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
    return str(path)


def table_run(folder: Path, rows: int = 32, held_out: int = 8, **keys: Any) -> Path:
    """Write the table and a run file of few lines, for the run `r`. Return the file."""
    folder.mkdir(exist_ok=True)
    task = {
        "train": write_csv(folder / "train.csv", labeled_rows(rows)),
        "eval": write_csv(folder / "eval.csv", labeled_rows(held_out, first=rows)),
        "max_length": 32,
    }
    usual = {"model": str(MODEL), "replicas": 1, "run_name": "r", "output_dir": str(folder / "runs")}
    path = folder / "run.yaml"
    path.write_text(dump_yaml(usual | keys | {"task": task | keys.get("task", {})}))
    return path
