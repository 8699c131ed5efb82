"""The fork server and its stand-ins, with small modules in place of a replica's libraries."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from actors.replica import stand_in as _stand_in
from actors.replica.fork_server import is_running, is_supported, start_server

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_supported(), reason="the fork server needs Linux")]

MODULES = {
    "library": "import os; IMPORTED_BY = os.getpid()",
    "reads_environment": "import os; VALUE = os.environ['OF_WORKER']",
    "broken": "raise RuntimeError",
    "torch": """
import os
from types import SimpleNamespace
def is_available():  # as with a MIG device, or without NVML
    cuda.is_initialized = lambda: True
    return True
cuda = SimpleNamespace(is_initialized=lambda: False, is_available=is_available)
version = SimpleNamespace(**{name: "1.0" if os.environ.get("BUILD") == name else None for name in ("cuda", "hip")})
default_generator = SimpleNamespace(seed=lambda: None)
""",
    "uses_gpu": "import torch; torch.cuda.is_initialized = lambda: True",
    "bitsandbytes": "",
    "peft": "import bitsandbytes",
    "worker": """
import json, os, sys
preloaded = sorted(sys.modules)
import library, reads_environment
facts = {"pid": os.getpid(), "imported_by": library.IMPORTED_BY, "value": reads_environment.VALUE}
facts |= {"argv": sys.argv[1:], "cwd": os.getcwd(), "environment": dict(os.environ), "preloaded": preloaded}
facts["has_gpu"] = "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized()
print(json.dumps(facts), flush=True)
if "stay" in sys.argv:
    os.read(os.pipe()[0], 1)
""",
}


class Server:
    """A server, and the stand-ins that have used it."""

    def __init__(self, folder: Path, modules: list[str], with_worker: list[str]) -> None:
        self.address = f"zoray-test-{secrets.token_hex(8)}"
        self.process, lifeline = start_server(self.address, modules, with_worker)
        self.lifeline = os.fdopen(lifeline, "wb")
        self.stand_ins: list[subprocess.Popen[str]] = []
        self._folder = folder

    def run(self, *arguments: str, **variables: str) -> dict[str, Any]:
        """Start a worker as Ray does, and return what it says of itself."""
        command = [sys.executable, "-P", _stand_in.__file__, self.address, self._folder / "worker.py", *arguments]
        environment = {**os.environ, "OF_WORKER": "first", **variables}
        stand_in = subprocess.Popen(command, cwd=self._folder, env=environment, stdout=subprocess.PIPE, text=True)
        self.stand_ins.append(stand_in)
        return json.loads(stand_in.stdout.readline())


Start = Callable[..., Server]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    for name, source in MODULES.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK", raising=False)  # importing DeepSpeed sets it
    servers = []

    def start(*modules: str, with_worker: tuple[str, ...] = ()) -> Server:
        servers.append(Server(tmp_path, list(modules), list(with_worker)))
        return servers[-1]

    yield start
    for server in servers:
        server.lifeline.close()
        for process in (server.process, *server.stand_ins):
            process.kill()
            process.communicate()


def test_a_worker_has_the_servers_imports_and_all_else_of_its_stand_in(start: Start, tmp_path: Path) -> None:
    server = start("library", with_worker=("reads_environment",))
    first = server.run("--node", "a b", CUDA_VISIBLE_DEVICES="3", ONLY_FIRST="1")
    second = server.run(CUDA_VISIBLE_DEVICES="5")
    assert first["imported_by"] == second["imported_by"] == server.process.pid
    assert first["argv"] == ["--node", "a b"] and first["cwd"] == str(tmp_path)
    assert "reads_environment" in first["preloaded"] and first["value"] == "first"
    assert [worker["environment"]["CUDA_VISIBLE_DEVICES"] for worker in (first, second)] == ["3", "5"]
    assert not {"ONLY_FIRST", "PYTORCH_NVML_BASED_CUDA_CHECK"} & second["environment"].keys()


def test_ray_is_imported_without_the_variables_of_the_servers_starter(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "reads_environment.py").write_text("import os; VALUE = os.environ.get('CUDA_VISIBLE_DEVICES')")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    server = start("library", with_worker=("reads_environment",))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    worker = server.run()
    assert "reads_environment" in worker["preloaded"] and worker["value"] is None


def test_a_fork_and_its_stand_in_end_together_and_outlive_the_server(start: Start) -> None:
    server = start("library")
    frozen, killed = (psutil.Process(server.run("stay")["pid"]) for _ in range(2))
    frozen.suspend()
    server.stand_ins[0].kill()
    frozen.wait()

    server.lifeline.close()
    server.process.wait()
    assert not is_running(server.address) and server.stand_ins[1].poll() is None
    killed.kill()
    server.stand_ins[1].wait()


@pytest.mark.parametrize("module", ["uses_gpu", "broken"])
def test_a_module_that_initializes_a_gpu_or_fails_is_left_to_the_forks(start: Start, module: str) -> None:
    server = start("library", "torch", module)
    worker = server.run()
    assert worker["imported_by"] == server.process.pid
    assert "torch" in worker["preloaded"] and module not in worker["preloaded"]


@pytest.mark.parametrize("build", ["cuda", "hip", "cpu"])
def test_peft_is_left_to_the_forks_without_asking_for_a_gpu(
    start: Start, build: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BUILD", build)
    server = start("torch", "peft", "library")
    worker = server.run()
    assert not worker["has_gpu"] and worker["imported_by"] == server.process.pid
    assert ("peft" in worker["preloaded"]) == (build == "cpu")


def test_without_its_server_a_worker_imports_by_itself_and_knows_why(start: Start) -> None:
    server = start("library")
    server.process.kill()
    server.process.wait()
    worker = server.run()
    assert worker["imported_by"] == worker["pid"] == server.stand_ins[0].pid
    assert "refused" in worker["environment"][_stand_in.UNFORKED_VARIABLE]


def test_the_server_of_another_user_is_not_used(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    server = start("library")
    assert is_running(server.address)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert not is_running(server.address)
