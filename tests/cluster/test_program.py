"""`zoray.train` in a script that is a Ray job."""

from __future__ import annotations

import json
import subprocess

import pytest

from tests.support.ray_nodes import Cluster

pytestmark = pytest.mark.slow

SCRIPT = """
import os, sys, zoray

def of_the_job(completions):
    return [len(text) + int(os.environ["OF_THE_JOB"]) for text in completions]

task = {"prompts": [{"prompt": "the quick"}], "reward": of_the_job, "max_new_tokens": 2, "max_length": 16}
model, runs = sys.argv[1:]
run = zoray.train(model=model, task=task, optimizer="adamw", max_steps=2, replicas=1, output_dir=runs, run_name="a")
assert min(run.history()["reward"].to_pylist()) >= 1000
"""


@pytest.mark.release
def test_a_script_trains_on_the_cluster_of_its_job_with_its_environment(cluster: Cluster, model) -> None:
    cluster.start_head(jobs=True, **{"num-cpus": "1"})
    del cluster.env["RAY_ADDRESS"]  # it would win over --address
    project = cluster.folder / "project"
    project.mkdir()
    (project / "script.py").write_text(SCRIPT)
    environment = json.dumps({"working_dir": str(project), "env_vars": {"OF_THE_JOB": "1000"}})
    command = ["ray", "job", "submit", f"--address=http://{cluster.http}", f"--runtime-env-json={environment}"]
    command += ["--", "python", "script.py", str(model), str(cluster.folder / "runs")]
    job = subprocess.run(command, env=cluster.env, capture_output=True, text=True)
    assert job.returncode == 0 and cluster.state("a")["state"] == "done", job.stdout + job.stderr
