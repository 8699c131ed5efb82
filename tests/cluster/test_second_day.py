"""Runs are tuned, stopped, read and deleted through the dashboard's address."""

import json
import shlex

import pytest

from launch.jobs.job_client import ENDED, JobServer
from tests.support.bad_link import BadLink
from tests.support.ray_nodes import Cluster, until

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(1800)]


def test_a_tuned_run_outlives_its_jobs_and_is_deleted(cluster: Cluster) -> None:
    cluster.start_head(jobs=True, **{"num-cpus": "1"})
    del cluster.env["RAY_ADDRESS"]
    jobs = JobServer(cluster.http)
    (cluster.folder / "project").mkdir()
    (cluster.folder / "project/eval.jsonl").write_text((cluster.folder / "train.jsonl").read_text())
    task = {"kind": "causal_lm", "train": "train.jsonl", "eval": "project/eval.jsonl", "max_length": 16}
    task["score_trained_rows"] = True
    run_file = {"model": str(cluster.model), "task": task, "optimizer": "adamw", "replicas": 1, "max_steps": 100_000}
    (cluster.folder / "run.yaml").write_text(json.dumps(run_file))
    with BadLink(cluster.http, longest=1 << 20) as link:
        there = ("--address", link.address)
        keys = ("run_name=a", "max_eval_samples=8", "--working-dir=project")
        said = cluster.run("tune", "run.yaml", *keys, "--learning-rates=1e-4,1e-3", "--steps=4", "--json", *there)
        *_, advice, result = said.splitlines()
        assert f"learning_rate={json.loads(result)['best']['learning_rate']}" in advice
        assert json.loads(result)["best"].keys() & {"method", "optimizer"}
        assert (cluster.folder / "runs/a-tune").is_dir()

        cluster.run(*shlex.split(advice)[1:])
        until(lambda: cluster.steps("a"), "a step")
        cluster.run("stop", "a")  # on the head
        until(lambda: jobs.run("a")["status"] in ENDED, "the end of the job")
        assert jobs.run("a")["status"] == "STOPPED", cluster.run("logs", "a", *there)

        cluster.run("submit", "run.yaml", "run_name=a", *there, code=6)
        (row,) = json.loads(cluster.run("list", "--json", *there))
        assert row["state"] == "stopped" and row["date"] and row["model"] and row["held_out"]
        assert "zoray resume" in cluster.run("watch", "a", *there)

        log = (cluster.folder / "runs/a/log.txt").read_text()
        for _, job in jobs.history():  # a new head has only the refused job, or none
            jobs.delete(job["submission_id"])
            assert log in cluster.run("logs", "a", *there)

        assert "ledger" in cluster.run("delete", "a", *there, code=6)  # nobody answers
        cluster.run("delete", "a", "--yes", *there)
        assert not (cluster.folder / "runs/a").exists()
