"""A real Prometheus: the rules, every alert, and every panel of the dashboards over a live run."""

from __future__ import annotations

import math
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from benchmarks.dashboards import Api, expand, panels
from launch.monitor import SHIPPED
from tests.integration import prometheus
from tests.integration.alerts import CASES
from tests.integration.conftest import Inputs
from tests.integration.test_rewards import task

ROOT = Path(__file__).parents[2]
PATIENCE = 200.0
WITHOUT_DATA = ("Held-out accuracy", "Held-out score")  # the tasks of these runs have neither
REWARDS = re.compile("zoray_(eval_reward|reward|answer|failed_reward)")
"""What only runs on rewards export."""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def programs() -> Path:
    """The folder of `prometheus` and `promtool`."""
    return prometheus.find()


@pytest.fixture(scope="module")
def rules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The groups of the PrometheusRule as a file of rules."""
    path = tmp_path_factory.mktemp("rules") / "rules.yaml"
    spec = yaml.safe_load((SHIPPED / "prometheusrule.yaml").read_text())["spec"]
    path.write_text(yaml.safe_dump(spec))
    return path


def test_every_alert_fires_when_it_must_and_only_then(programs: Path, rules: Path) -> None:
    tests = []
    for case in CASES:
        series = [
            {"series": name.replace("{", '{run="a",') if "{" in name else name + '{run="a"}', "values": values}
            for name, values in case.series.items()
        ]
        query = f'count(ALERTS{{alertname="{case.alert}",alertstate="firing",run="a"}})'
        expected = [{"labels": "{}", "value": 1}] if case.fires else []
        asked = {"expr": query, "eval_time": f"{case.minute}m", "exp_samples": expected}
        title = f"{case.alert} {'fires' if case.fires else 'is quiet'} at {case.minute} min: {case.series}"
        tests.append({"name": title, "interval": "1m", "input_series": series, "promql_expr_test": [asked]})
    path = rules.with_name("cases.yaml")
    path.write_text(yaml.safe_dump({"rule_files": [rules.name], "evaluation_interval": "1m", "tests": tests}))
    done = subprocess.run([str(programs / "promtool"), "test", "rules", str(path)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    alerts = {
        rule["alert"]
        for group in yaml.safe_load(rules.read_text())["groups"]
        for rule in group["rules"]
        if "alert" in rule
    }
    for fires in (True, False):
        assert {case.alert for case in CASES if case.fires is fires} == alerts


@pytest.fixture
def monitored(programs: Path, tmp_path: Path) -> Iterator[Api]:
    """`zoray monitor` over tmp_path/runs, as a user starts it, looking four times a second."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    command = [sys.executable, "-m", "launch.cli", "monitor", "--port", str(port), "--interval", "0.25"]
    environment = {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(
        [*command, "--output-dir", str(tmp_path / "runs")], env=environment, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None and f"http://127.0.0.1:{port}" in process.stdout.readline()
            api = Api(f"http://127.0.0.1:{port}")
            api.now("vector(1)")  # it answers from the moment its address is shown
            yield api
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == 0
    # Prometheus has ended with it.
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port), timeout=5).close()


@pytest.mark.parametrize("rewards", [False, True])
def test_every_panel_has_data_of_a_live_run(monitored: Api, inputs: Inputs, tmp_path: Path, rewards: bool) -> None:
    config = {**inputs.base, "max_steps": 100_000, "eval_steps": 10, "output_dir": "runs", "run_name": "a"}
    if rewards:
        prompts = task(inputs, "variety")
        config["task"] = {**prompts, "eval": prompts["prompts"]}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(config))
    zoray, began, wrong = [sys.executable, "-m", "launch.cli"], time.time(), [("nothing was asked", "")]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen([*zoray, "train", "run.yaml"], cwd=tmp_path, env=environment) as run:
        try:
            while wrong and time.time() < began + PATIENCE:
                time.sleep(1.0)
                if run.poll() is not None or not monitored.now('zoray_committed_steps{run="a"} > 20'):
                    continue
                wrong = [
                    (panel.title, expression)
                    for path in SHIPPED.glob("*.json")
                    for panel in panels(path)
                    for _, expression in panel.queries
                    if bool(REWARDS.search(expression)) is rewards
                    if bool(_numbers(monitored, expand(expression, "a", "5s"))) is (panel.title in WITHOUT_DATA)
                ]
        finally:
            run.send_signal(signal.SIGTERM)
    assert run.returncode == 130 and wrong == []


def _numbers(api: Api, expression: str) -> int:
    """How many finite values an expression has now."""
    return sum(math.isfinite(value) for _, points in api.now(expression) for _, value in points)
