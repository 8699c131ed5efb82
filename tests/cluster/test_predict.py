"""`predict`, `eval` and `answers` for a user who has only the address of a cluster, whose machines share no folder."""

from __future__ import annotations

import csv
import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from launch.cli import app
from launch.jobs.job_client import JobServer
from launch.results.evaluate import evaluation
from launch.results.predict import predict_rows
from tests.cluster.apart import machines_apart
from tests.support.paths import MODEL
from tests.support.ray_nodes import actor_names, until
from tests.support.tables import labeled_rows, table_run, write_csv
from tests.support.without_ray import without_ray

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Yield a head without CPUs, which alone has the run `r` with its model and its data; and two workers."""
    with machines_apart(tmp_path_factory.mktemp("apart")) as apart:
        apart.start_head(jobs=True, **{"num-cpus": "0"})
        model = shutil.copytree(MODEL, apart.runs.parent / "model")
        keys = {"optimizer": "adamw", "max_steps": 6, "save_steps": 4, "load_best_model_at_end": False}
        path = table_run(apart.runs.parent / "table", held_out=40, model=str(model), output_dir=str(apart.runs), **keys)
        with without_ray():
            app(["train", str(path), "threads_per_replica=1"], standalone_mode=False)
        yield apart, {name: apart.add_worker(name, cpus="1") for name in ("one", "two")}


def test_the_workers_score_and_answer(cluster):
    apart, _ = cluster
    step, _, expected = evaluation(str(apart.runs / "r"), None, "runs", [])
    scores = json.loads(apart.shell("zoray eval r --json 2>/dev/null"))
    assert (scores["step"], scores["count"], scores["correct"]) == (step, 40, expected.correct)
    assert [scores["loss"], scores["standard_error"]] == pytest.approx([expected.loss, expected.standard_error])
    said = apart.shell("zoray answers r")
    assert f"{expected.correct} of 40 answers are right" in said and "workers have room for" in said
    assert "held-out accuracy" in apart.shell("zoray list r")
    # That actor would withdraw the runs' requests for machines.
    assert "AutoscalingCoordinator" not in actor_names(JobServer(apart.http))


def test_a_file_of_the_laptop_is_scored(cluster):
    apart, _ = cluster
    file = write_csv(apart.laptop / "test rows.csv", labeled_rows(13, first=500))
    _, _, expected = evaluation(str(apart.runs / "r"), None, "runs", [f"task.eval={file}"])
    scores = json.loads(apart.shell("zoray eval r 'task.eval=test rows.csv' --json 2>/dev/null"))
    assert (scores["count"], scores["correct"]) == (13, expected.correct)
    assert scores["loss"] == pytest.approx(expected.loss)
    assert f"{expected.correct} of 13 answers are right" in apart.shell("zoray answers r 'task.eval=test rows.csv'")


def test_a_worker_is_killed_and_all_rows_come_home_in_their_order(cluster):
    apart, workers = cluster
    rows = [{"id": str(number), "review": row["text"]} for number, row in enumerate(labeled_rows(1000, first=90))]
    rows[6]["review"] = ""
    write_csv(apart.laptop / "new rows.csv", rows)
    for name in workers:
        shutil.rmtree(apart.root / name / "cache/inputs", ignore_errors=True)

    def at_work():
        """Return the workers that have a task, for which they fetch the model."""
        assert not command.done(), command.result()
        return [name for name in workers if (apart.root / name / "cache/inputs").exists()]

    with ThreadPoolExecutor() as pool:
        command = pool.submit(apart.shell, "zoray predict r 'new rows.csv' --to out.csv --step 5 --column review")
        until(at_work, "a worker has a task")
        victim = workers[at_work()[0]]
        with apart.frozen(victim):
            until(lambda: len(at_work()) == 2, "both have one")
            apart.kill(victim)
        said = command.result()
    assert re.findall(r"new rows.csv, row (\d+)", said) == ["7"] and "1,000 rows" in said
    assert not re.search(r"Traceback|Warning|\.cc:", said)
    with (apart.laptop / "out.csv").open() as file:
        results = list(csv.DictReader(file))
    expected = predict_rows(str(apart.runs / "r"), rows, 5, [], column="review")
    assert [result | {"probability": float(result["probability"] or 0)} for result in results] == [
        row | {"prediction": row["prediction"] or "", "probability": pytest.approx(row["probability"] or 0, abs=1e-5)}
        for row in expected
    ]
    assert not list((apart.root / "head").glob("cache/inputs/*"))
