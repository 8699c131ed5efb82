"""Predictions outside of the command's own process: in a program, and under Ray Data."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest

import zoray
from launch.cli import app
from tests.support.commands import shell
from tests.support.manual import DOCS, tutorial_files
from tests.support.tables import labeled_rows, table_run
from tests.support.without_ray import without_ray


@pytest.mark.release
@pytest.mark.timeout(900)
def test_an_export_under_ray_data_agrees_with_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with without_ray():
        app(["train", str(table_run(tmp_path, optimizer="adamw"))], standalone_mode=False)
    rows = [{"id": number, "text": row["text"]} for number, row in enumerate(labeled_rows(50, first=100))]
    pyarrow.parquet.write_table(pa.Table.from_pylist(rows), tmp_path / "new.parquet")
    (tmp_path / "predict_all.py").write_text(tutorial_files(DOCS / "models.md")["predict_all.py"])
    shell("zoray export r --to my-model", tmp_path)
    monkeypatch.setenv("RAY_ADDRESS", "local")  # or Ray waits for the machine's last `ray start`, even if it is dead
    shell("python predict_all.py", tmp_path)
    predicted = pyarrow.parquet.read_table(tmp_path / "predicted").sort_by("id").to_pylist()
    expected = zoray.open(tmp_path / "runs" / "r").predict(pa.Table.from_pylist(rows))
    assert predicted == [row | {"probability": pytest.approx(row["probability"], abs=1e-4)} for row in expected]
