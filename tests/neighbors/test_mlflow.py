"""A run that fails, in a real MLflow."""

import json
import subprocess
import sys

import pytest
import requests

from tests.neighbors.servers import MARKS, apart, of_conda_forge, serve
from tests.support.commands import ZORAY
from tests.support.paths import MODEL, ROOT

pytestmark = MARKS

SERVER = "http://127.0.0.1:5000"
GRADER = """
from pathlib import Path

def length(completions):
    if list(Path({runs!r}).glob("a/metrics/steps.jsonl")):
        raise RuntimeError("the grader is down")
    return [float(len(text)) for text in completions]
"""


@pytest.fixture
def programs(monkeypatch):
    """The server's programs. The client, which the tests' environment lacks, is on the PYTHONPATH."""
    folder = of_conda_forge("mlflow", "mlflow>=3")
    client = folder.with_name("client")
    if not client.exists():
        options = ["--quiet", f"--target={client}", f"--constraint={ROOT / 'constraints.txt'}"]
        subprocess.run([sys.executable, "-m", "uv", "pip", "install", *options, "mlflow-skinny"], check=True)
    monkeypatch.setenv("PYTHONPATH", str(client))
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_SERVER_ENABLE_JOB_EXECUTION", "false")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", SERVER)
    return folder


@apart
def test_a_failed_run_is_failed_and_its_reward_is_a_reward(programs, tmp_path):
    options = "--host 127.0.0.1 --workers 1 --backend-store-uri sqlite:///server.db"
    serve(f"env -u PYTHONPATH PATH={programs} mlflow server {options}", f"{SERVER}/health", tmp_path)
    (tmp_path / "grader.py").write_text(GRADER.format(runs=str(tmp_path / "runs")))
    (tmp_path / "rows.jsonl").write_text("".join(f'{{"prompt": "Where is {number}?"}}\n' for number in range(8)))
    task = {
        "prompts": "rows.jsonl",
        "eval": "rows.jsonl",
        "score_trained_rows": True,
        "reward": "grader:length",
        "max_new_tokens": 4,
        "samples": 2,
    }
    keys = {"model": str(MODEL), "task": task, "optimizer": "adamw", "replicas": 1, "max_steps": 200}
    (tmp_path / "run.yaml").write_text(json.dumps(keys))
    assert subprocess.call([*ZORAY, "train", "run.yaml", "run_name=a", "report_to=mlflow"], cwd=tmp_path) == 8
    query = {"run_id": (tmp_path / "runs/a/trackers/mlflow").read_text()}
    run = requests.get(f"{SERVER}/api/2.0/mlflow/runs/get", query, timeout=60).json()["run"]
    values = {entry["key"]: entry["value"] for entry in run["data"]["metrics"] + run["data"]["params"]}
    assert run["info"]["status"] == "FAILED" and values["eval/reward"] > 0 and values["task.samples"] == "2"
