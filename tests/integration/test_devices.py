"""Replicas on GPUs (`make gpu`), placed there by a real Ray: one device a process, and the same ledger."""

from __future__ import annotations

import os
import signal
from typing import Any

import psutil
import pytest
import torch

from tests.support.ray_recipes import LONG
from tests.support.ray_runs import Inputs, Launch, Ran, after, assert_same_result

COUNT = torch.cuda.device_count() if torch.cuda.is_available() else 0

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(900),
    pytest.mark.skipif(COUNT == 0, reason="there is no GPU on this machine"),
]
KEYS: dict[str, Any] = {"replicas": 1, "gpus_per_replica": 1, **LONG}


@pytest.fixture
def resident(inputs: Inputs, launch: Launch) -> Ran:
    """One replica with a device, nothing happens."""
    return launch(inputs.config(**KEYS))


@pytest.mark.parametrize("offload", ["none", "cpu"])
def test_a_sharded_replica_makes_the_ledger_of_a_resident_one(
    offload: str, resident: Ran, inputs: Inputs, launch: Launch
) -> None:
    assert_same_result(
        launch(inputs.config(memory={"kind": "zero3", "shards": 1, "offload": offload}, **KEYS)), resident
    )


@pytest.mark.skipif(COUNT < 2, reason=f"NCCL wants a device per process: two, and here are {COUNT}")
def test_a_sharded_replica_that_loses_a_process_ends_and_the_run_goes_on(
    resident: Ran, inputs: Inputs, launch: Launch
) -> None:
    """Under NCCL the other process would wait forever: nothing but the coordinator ends it."""
    pids: list[int] = []

    def kill_one(coordinator: Any) -> None:
        pids.extend(coordinator.fleet.handshake.replies["r0"].pids)
        os.kill(pids[1], signal.SIGKILL)

    ran = launch(inputs.config(memory={"kind": "zero3", "shards": 2}, **KEYS), at=after({12: kill_one}))
    assert_same_result(ran, resident)
    assert ran.coordinator.state.counters.lost == 1 and not any(map(psutil.pid_exists, pids))
