"""Runs the coordinator of run.yaml in this process, and writes all that comes from replicas to received.bin."""

from __future__ import annotations

import os
import sys

import ray

from actors.cluster.pool import ReplicaPool
from actors.cluster.processes import ReplicaProcesses
from actors.coordinator.supervision.in_process import run_here
from zoray.run.folder import RunFolder
from zoray.run_file.load import load

send = ReplicaProcesses.send


async def tapped(*arguments):
    with open("received.bin", "ab", buffering=0) as received:
        try:
            reply = await send(*arguments)
        except Exception as error:
            received.write(str(error).encode() + ray.cloudpickle.dumps(error))
            raise
        received.write(reply)
        return reply


if __name__ == "__main__":
    ReplicaProcesses.send = tapped
    config = load("run.yaml", sys.argv[1:])
    with ray.init(os.environ["RAY_ADDRESS"], log_to_driver=True):
        print(run_here(config, RunFolder.create(config, "run"), ReplicaPool(keep=False)))
