"""Runs on the Ray of the integration tests: their results, and what a test does to them between steps."""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import signal
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zoray.run.folder import RunFolder
from zoray.schema import RunConfig


@dataclass(frozen=True)
class Inputs:
    """A folder with a model and data, and the configuration that names them."""

    folder: Path
    base: dict[str, Any]

    def config(self, **keys: Any) -> RunConfig:
        return RunConfig.model_validate({**self.base, **keys})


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
            await call_and_await(actions.pop(record.step + 1), coordinator)

    return at


async def call_and_await(function: Callable[..., Any], *arguments: Any) -> None:
    result = function(*arguments)
    if inspect.isawaitable(result):
        await result


def grow_to(count):
    async def grow(coordinator):
        coordinator.scale(count)
        await until_active(coordinator, count)

    return grow


def flip(replica: Any) -> None:
    """Change one bit of one weight, as a cosmic ray would."""
    import torch

    next(replica.joined.replica.memory.shards()).values.view(torch.int32)[0] ^= 1 << 21
