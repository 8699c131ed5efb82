"""One local Ray and one pool of replica processes for all integration tests; the coordinator runs in this process."""

from __future__ import annotations

import asyncio
import importlib.util
import inspect
import json
import os
import re
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.commands import running_ray
from tests.conftest import SENTENCES, make_model
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig

LONG = {"max_steps": 24}
"""Keys of a run that is long enough for several faults."""


@pytest.fixture(scope="package")
def local_ray(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[None]:
    # Replicas inherit the environment of the raylet, and with it the address of the S3 server, if moto is installed.
    if importlib.util.find_spec("moto") is not None:
        request.getfixturevalue("s3_server")
    os.environ["ZORAY_CACHE"] = str(tmp_path_factory.mktemp("cache"))
    with running_ray(cpus=4):
        yield


@pytest.fixture(scope="package")
def pool(local_ray: None) -> Iterator[Any]:
    """The processes of replicas: the next test goes on with those of the last one."""
    from actors._internal.cluster.pool import ReplicaPool

    with ReplicaPool(embedded=True) as pool:
        yield pool


@dataclass(frozen=True)
class Inputs:
    """A folder with a model and data, and the configuration that names them."""

    folder: Path
    base: dict[str, Any]

    def config(self, **keys: Any) -> RunConfig:
        return RunConfig.model_validate({**self.base, **keys})


@pytest.fixture(scope="package")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Inputs:
    folder = tmp_path_factory.mktemp("inputs")
    rows = [{"text": " ".join(SENTENCES[(i * j) % 7] for j in range(4)), "label": i % 2} for i in range(40)]
    for name, part in (("train", rows[:30]), ("eval", rows[30:])):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part))
    data = {"train": str(folder / "train.jsonl"), "eval": str(folder / "eval.jsonl"), "max_length": 16}
    base = {
        "model": str(make_model("gpt2", folder)),
        "task": {"kind": "causal_lm", **data},
        "max_steps": 6,
        "directions": 4,
        "per_direction_batch_size": 2,
        "output_dir": str(folder / "runs"),
    }
    return Inputs(folder, base)


@dataclass(frozen=True)
class Ran:
    """A run that ended."""

    folder: RunFolder
    finish: Any
    coordinator: Any

    @property
    def ledger(self) -> bytes:
        return (self.folder.ledger / "commits.bin").read_bytes()

    @property
    def log(self) -> str:
        return self.folder.log.read_text()

    @property
    def snapshots_loaded(self) -> list[int]:
        """The steps of the snapshots that replicas started with."""
        return [int(step) for step in re.findall(r"loaded .*snapshot .*step (\d+)", self.log)]

    def logged(self, *facts: str) -> bool:
        """Whether one line of the log has all of these."""
        return any(all(fact in line for fact in facts) for line in self.log.splitlines())


Launch = Callable[..., Ran]


@pytest.fixture(scope="package")
def launch(pool: Any) -> Launch:
    """`launch(config, folder=None, at=None)`: run to the end, or resume the run of a folder.

    `at(coordinator, record)` is called after each step, and may be async: no step begins before it returns, while
    replicas join and end as ever.
    """
    from actors.coordinator import Coordinator

    def run(config: RunConfig, folder: RunFolder | None = None, at: Callable[[Any, Any], Any] | None = None) -> Ran:
        class Observed(Coordinator):
            async def report(self, record: Any) -> None:
                await super().report(record)
                if at is not None:
                    await _call(at, self, record)

        async def follow() -> Ran:
            run_folder = folder or RunFolder.create(config, "test")
            coordinator = Observed(config, str(run_folder.path), pool=pool)
            await coordinator.prepare(resume=folder is not None)
            return Ran(run_folder, await coordinator.run(), coordinator)

        return asyncio.run(follow())

    return run


@pytest.fixture(scope="package")
def undisturbed(inputs: Inputs, launch: Launch) -> Ran:
    """A `LONG` run with one replica to which nothing happens."""
    return launch(inputs.config(replicas=1, **LONG))


def assert_same_result(ran: Ran, reference: Ran) -> None:
    """Both runs are done, with the same ledger and the same weights."""
    assert ran.finish.reason == reference.finish.reason == "done", (ran.finish, reference.finish)
    assert ran.ledger == reference.ledger
    assert ran.finish.digest == reference.finish.digest


def kill(coordinator: Any, name: str) -> None:
    """kill -9 of a replica."""
    os.kill(coordinator.fleet.handshake.replies[name].pids[0], signal.SIGKILL)


async def until(happened: Callable[[], Any]) -> None:
    """Wait until something is true. The test's timeout ends a wait in vain."""
    while not happened():
        await asyncio.sleep(0.02)


async def until_active(coordinator: Any, count: int) -> None:
    """Wait until so many replicas take part in a run."""

    def active() -> int:
        return sum(member.phase.value == "active" for member in coordinator.fleet.members.replicas.values())

    await until(lambda: active() == count)


def after(actions: dict[int, Callable[[Any], Any]]) -> Callable[[Any, Any], Any]:
    """For `launch(at=...)`: do something when so many steps are committed for the first time."""

    async def at(coordinator: Any, record: Any) -> None:
        if record.update is not None and record.step + 1 in actions:
            await _call(actions.pop(record.step + 1), coordinator)

    return at


async def _call(function: Callable[..., Any], *arguments: Any) -> None:
    result = function(*arguments)
    if inspect.isawaitable(result):
        await result
