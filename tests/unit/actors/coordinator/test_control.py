"""The coordinator's HTTP server: metrics for everybody, changes for the owner of the run."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import urllib.error
import urllib.request
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from prometheus_client import generate_latest

from actors.metrics.exporter import Exporter
from actors.metrics.frontend import serve
from actors.metrics.status import Progress, RunStatus
from zoray.run.folder import RunFolder


class Coordinator:
    """Notes what it is asked for."""

    def __init__(self, path: Path) -> None:
        self.folder, self.exporter, self.asked = RunFolder(path), Exporter("r", "m", 9), list[Any]()

    def status(self) -> RunStatus:
        return RunStatus("r", "running", 2, (), Progress(3, 9), {})

    def scale(self, target: int, memory: str | None, **options: bool) -> None:
        self.asked.append((target, memory, *options.items()))

    def stop(self) -> None:
        self.asked.append("stop")


async def ask(port: int, path: str, token: str) -> str:
    head = {"Authorization": f"Bearer {token}"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", headers=head)
    answer = await asyncio.to_thread(urllib.request.urlopen, request, timeout=10)
    return str(answer.read().decode())


def test_only_the_owner_of_a_run_can_change_it(tmp_path: Path) -> None:
    coordinator: Any = Coordinator(tmp_path)

    async def check() -> None:
        server = serve(coordinator, 0, "reader")
        port = server.server_port
        assert 'zoray_max_steps{run="r"} 9.0' in await ask(port, "/metrics", "")
        progress = json.loads(await ask(port, "/status", "reader"))["progress"]
        assert progress["step"] == 3
        for path, token in product(("/stop", "/scale?replicas=5", "/machines?exclude=a"), ("a guess", "reader")):
            with pytest.raises(urllib.error.HTTPError, match="403"):
                await ask(port, path, token)
        assert coordinator.asked == [] and coordinator.folder.token_path.stat().st_mode & 0o077 == 0
        for path in ("/stop", "/scale?replicas=5", "/scale?replicas=6&memory=%7Bkind%3A+streamed%7D"):
            await ask(port, path, coordinator.folder.token_path.read_text())
        assert coordinator.asked == ["stop", (5, None), (6, "{kind: streamed}")]
        for word in ("True", "false"):
            await ask(port, f"/scale?replicas=7&grow={word}", coordinator.folder.token_path.read_text())
        assert coordinator.asked[3:] == [(7, None, ("grow", True)), (7, None, ("grow", False))]
        for path in ("/scale", "/scale?replicas=many", "/scale?replicas=2&grow=perhaps"):
            with pytest.raises(urllib.error.HTTPError, match="400"):
                await ask(port, path, coordinator.folder.token_path.read_text())
        await server.close()

    asyncio.run(check())


def test_the_page_and_the_status_need_a_token(tmp_path: Path) -> None:
    coordinator: Any = Coordinator(tmp_path)

    async def check() -> None:
        server = serve(coordinator, 0, "reader")
        port = server.server_port
        for start, name in product(("/", "//", "/guess/", "/%C3%A9/"), ("", "page.json", "status")):
            with pytest.raises(urllib.error.HTTPError, match="403"):
                await ask(port, start + name, "")
        page = urlsplit(Progress(0, 9, metrics_url=server.metrics_url, page_token="reader").page_url).path
        assert "<html" in await ask(port, page, "")
        assert await ask(port, f"{page}status", "") == await ask(port, "/status", "reader")
        assert await ask(port, "/status", coordinator.folder.token_path.read_text())
        await server.close()

    asyncio.run(check())


@pytest.mark.parametrize(
    ("model", "shown"), [("org/model", "org/model"), ("/home/private/model", "model"), ("s3://private/model/", "model")]
)
def test_the_metrics_have_no_completion_and_no_path(model: str, shown: str) -> None:
    exporter = Exporter("r", model, 9)
    exporter.count_completions(Mock(spread=1, answers=2, tokens=9, failed=0, best=(2, "private"), worst=(1, "private")))
    metrics = generate_latest(exporter.registry).decode()
    assert "private" not in metrics and f'model="{shown}"' in metrics and '{rank="best",run="r"} 2.0' in metrics


def test_a_failure_waits_for_the_next_scrape_only_if_the_run_is_scraped(tmp_path: Path) -> None:
    coordinator: Any = Coordinator(tmp_path)

    async def check() -> None:
        server = serve(coordinator, 0, "reader")
        await asyncio.wait_for(server.scrapes.wait_for_next(only_prometheus=False), 10)
        assert "zoray_failure_timestamp_seconds{" not in await ask(server.server_port, "/metrics", "")
        coordinator.exporter.failed("numerics")
        waiting = asyncio.create_task(server.scrapes.wait_for_next(only_prometheus=False))
        await ask(server.server_port, "/status", "reader")
        assert not waiting.done()
        assert 'reason="numerics"' in await ask(server.server_port, "/metrics", "")
        await asyncio.wait_for(waiting, 10)
        await server.close()

    asyncio.run(check())


@pytest.mark.slow
def test_the_coordinator_does_not_import_torch() -> None:
    """That takes seconds of a run's start, in a process without weights."""
    code = "import sys, actors.coordinator.coordinator, zoray.step.loading.kinds\nsys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
