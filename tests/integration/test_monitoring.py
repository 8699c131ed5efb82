"""A real Prometheus: the rules, every alert, and every panel of the dashboards over a live run."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from actors.cluster.ray_transport import RayTransport
from benchmarks.support.dashboards import Api, Series, expand, panels, unanswered
from launch.watching.monitor import SHIPPED
from tests.integration.alerts import CASES
from tests.support import prometheus
from tests.support.commands import ZORAY
from tests.support.ray_recipes import BACKPROP, POLICY, task
from tests.support.ray_runs import Inputs, Launch

TIMEOUT = 200.0
FAILED = 'ALERTS{alertname="ZorayRunFailed",alertstate="firing"}'

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def programs() -> Path:
    """The folder of `prometheus` and `promtool`."""
    return prometheus.find()


@pytest.fixture(scope="module")
def rules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the plain rule file."""
    return Path(shutil.copy(SHIPPED / "rules.yaml", tmp_path_factory.mktemp("rules")))


@pytest.mark.release
def test_every_alert_fires_when_it_must_and_only_then(programs: Path, rules: Path) -> None:
    tests = []
    for case in CASES:
        series = [
            {"series": name.replace("{", '{run="a",') if "{" in name else name + '{run="a"}', "values": values}
            for name, values in case.series.items()
        ]
        query = f'count(ALERTS{{alertname="{case.alert}",alertstate="firing"}})'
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


def test_every_loss_and_takeover_is_marked_over_an_hour_and_over_a_week(programs: Path, tmp_path: Path) -> None:
    hour, week, scrape = 3600, 7 * 24 * 3600, 30
    end = int(time.time()) // 300 * 300 - 4 * hour
    events = [end - 1000 - 11_987 * number for number in range(50)]
    lines = [
        f'zoray_{series},run="a"}} {sum(event <= at for event in events)} {at}\n'
        for series in ('replica_events_total{event="lost"', 'faults_total{kind="takeovers"')
        for at in range(end - week - hour + 7, end, scrape)
    ]
    (tmp_path / "history").write_text("".join([*lines, "# EOF\n"]))
    command = ["tsdb", "create-blocks-from", "--max-block-duration=486h", "openmetrics", "history", "data"]
    subprocess.run([programs / "promtool", *command], cwd=tmp_path, check=True, capture_output=True)
    marks = json.loads((SHIPPED / "zoray-run.json").read_text())["annotations"]["list"]
    with prometheus.scraping(tmp_path, []) as api:

        def points(query: str, span: int, step: int) -> list[tuple[float, float]]:
            window = f"{max(step + scrape, 4 * scrape)}s"  # Grafana's $__rate_interval
            return [
                point for _, series in api.over(expand(query, "a", window), end - span, end, step) for point in series
            ]

        for span, step, count in ((hour, 30, 1), (hour, 60, 1), (week, 300, 50), (week, 1800, 50)):
            for mark in marks:
                times = {at for at, _ in points(mark["expr"], span, step)}
                assert sum(at - step not in times for at in times) == count  # Grafana joins neighbors to one mark
            drawn = {panel.title: [points(query, span, step) for query in panel.queries] for panel in panels()}
            for title in ("Replicas joined and lost", "Takeovers so far", "Faults so far"):
                totals = [total for _, total in drawn[title][0]]
                assert totals[-1] - totals[0] == count


@pytest.fixture
def monitored(programs: Path, tmp_path: Path) -> Iterator[Api]:
    """`zoray monitor` over tmp_path/runs, as a user starts it, scraping twice a second."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    command = [*ZORAY, "monitor", "--port", str(port), "--interval", "0.5"]
    environment = {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}"}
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
        assert process.wait(TIMEOUT) == 0
    # Prometheus has ended with it.
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port), timeout=5).close()


@pytest.mark.every(3)
@pytest.mark.parametrize("kind", ["backprop", "rewards", "policy gradients"])
def test_every_panel_has_data_of_a_live_run_and_its_failure_raises_an_alert(
    kind: str, monitored: Api, inputs: Inputs, launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actors.metrics.exporter._REPLICA_INTERVAL", 0.0)
    prompts = task(inputs, "variety")
    grows = kind == "backprop"
    keys = (
        BACKPROP | {"batch_size": {0: 8, 2: 12}}
        if grows
        else {"method": "evolution", "task": {**prompts, "eval": prompts["prompts"], "score_trained_rows": True}}
    )
    if kind == "policy gradients":
        keys |= POLICY
    if kind == "rewards":
        keys["task"]["metrics"] = [prompts["reward"]]
    config = inputs.config(
        **{**keys, "replicas": 1, "max_steps": 30, "output_dir": str(tmp_path / "runs"), "run_name": "a"}
    )
    missing = [("nothing was asked", "")]

    async def look(coordinator: Any, record: Any) -> None:
        """Let Prometheus see each step. Once all panels have data, fill the disk."""
        coordinator.fleet.ask_for_reports()
        await asyncio.to_thread(wait_for, monitored, f'zoray_committed_steps{{run="a"}} >= {record.step}')
        if record.step >= 3:
            missing[:] = await asyncio.to_thread(unanswered, monitored, "a", "5m", rewards=not grows, noise=grows)
        if not missing:
            has_grown = await asyncio.to_thread(monitored.now, "zoray_progress_steps > zoray_committed_steps")
            assert bool(has_grown) == grows
            (query,) = next(panel.queries for panel in panels() if panel.title == "Held-out answers")
            scores = await asyncio.to_thread(monitored.now, expand(query, "a", "5m"))
            assert [labels["function"] for labels, _ in scores] == ["variety"] * (kind == "rewards")
            assert await asyncio.to_thread(monitored.now, FAILED) == []
            raise OSError(errno.ENOSPC, "No space left on device")

    ran = launch(config, at=look)
    assert missing == [] and ran.finish.reason == "storage"
    ((labels, _),) = wait_for(monitored, FAILED)
    assert (labels["run"], labels["reason"]) == ("a", "storage")


def test_prometheus_sees_a_run_before_its_first_replica_and_after_its_last_step(
    monitored: Api, inputs: Inputs, launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    look = RayTransport.look

    async def find_no_machine_until_the_alert(transport: RayTransport, config: Any) -> Any:
        await asyncio.to_thread(wait_for, monitored, 'ALERTS{alertname="ZorayNoReplicas",run="a"}')
        monkeypatch.setattr(RayTransport, "look", look)
        return await look(transport, config)

    async def see_gpus(coordinator: Any, record: Any) -> None:
        if record.step == 0:
            gauges = ("gpu_utilization_ratio", "gpu_memory_bytes")
            coordinator.exporter.gpus_read((gauge, "w1", gpu, 0.5) for gauge in gauges for gpu in "01")
            queries = [expand(panel.queries[0], "a", "1m") for panel in panels() if "GPU" in panel.title]
            series = [(await asyncio.to_thread(wait_for, monitored, query))[0] for query in queries]
            assert [(labels["host"], points[0][1]) for labels, points in series] == [("w1", 0.5), ("w1", 1.0)]

    monkeypatch.setattr(RayTransport, "look", find_no_machine_until_the_alert)
    ran = launch(inputs.config(replicas=1, output_dir=str(tmp_path / "runs"), run_name="a"), at=see_gpus)
    first, last = (row["loss"] for row in ran.folder.rows("evaluations") if row["step"] in (0, 6))
    wait_for(monitored, 'last_over_time(zoray_run_state{state="done"}[5m])')
    assert first != last and monitored.now(f"last_over_time(zoray_eval_loss[5m]) == {last!r}")
    assert monitored.now("last_over_time(zoray_committed_steps[5m]) == 6")


def wait_for(api: Api, expression: str) -> list[Series]:
    """The value of an expression, as soon as it has one."""
    deadline = time.monotonic() + TIMEOUT
    while not (series := api.now(expression)):
        assert time.monotonic() < deadline, f"{expression} has no value"
        time.sleep(0.1)
    return series
