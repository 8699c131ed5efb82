"""Predictions and a comparison for a user who has only the address of a cluster's dashboard."""

from __future__ import annotations

import csv

import pytest

from launch.cli import app
from tests.cluster.apart import machines_apart
from tests.support.tables import labeled_rows, table_run, write_csv
from tests.support.without_ray import without_ray

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(900)]


def test_a_file_goes_up_and_its_predictions_come_home(tmp_path_factory: pytest.TempPathFactory) -> None:
    with machines_apart(tmp_path_factory.mktemp("apart")) as apart:
        apart.start_head(jobs=True, **{"num-cpus": "0"})
        path = table_run(apart.runs.parent / "table", optimizer="adamw", output_dir=str(apart.runs))
        with without_ray():
            app(["train", str(path)], standalone_mode=False)
        rows = labeled_rows(6, first=90)
        write_csv(apart.laptop / "new rows.csv", [{"text": row["text"]} for row in rows] + [{"text": ""}])
        said = apart.shell("zoray predict r 'new rows.csv' --to out.csv --step 0")
        assert "new rows.csv, row 7" in said and "out.csv" in said
        with (apart.laptop / "out.csv").open() as file:
            assert [row["prediction"] for row in csv.DictReader(file)] == [*(row["label"] for row in rows), ""]
        assert "held-out accuracy" in apart.shell("zoray list r")
