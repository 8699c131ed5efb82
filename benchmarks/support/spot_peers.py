"""The peer of benchmarks.elasticity.spot: the same LoRA run with torchft.

    python -m benchmarks.support.spot_peers lighthouse | torchft | replay

These run in the benchmark's folder. The peer has what a careful user would write:

- A step reads the next rows of the data, one for each worker, so a change of the group skips and repeats none.
- The first worker saves a checkpoint after every step, to a disk that all machines share, and nobody waits for that.
- Its timeouts are as short as passes of equal length allow.

A step's all-reduce also carries the numbers of its rows, so the checkpoint lists the rows that it was trained on.
"""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import torch
from torch import distributed
from torch.nn.utils import parameters_to_vector

from benchmarks.support.spot_learner import Learner
from benchmarks.support.spot_machines import HOST
from benchmarks.support.spot_work import PASS_SECONDS, REPLAYED

_LIGHTHOUSE_PORT = 29510
_COLLECTIVE_TIMEOUT = 2


def lighthouse() -> None:
    """Run torchft's quorum server. It gives a silent worker up as early as Zoray does."""
    from torchft.coordination import LighthouseServer

    times = {"join_timeout_ms": int(2000 * PASS_SECONDS), "quorum_tick_ms": 10, "heartbeat_timeout_ms": 1500}
    server = LighthouseServer(f"{HOST}:{_LIGHTHOUSE_PORT}", min_replicas=1, **times)
    print(server.address())
    threading.Event().wait()


def torchft() -> None:
    """Run a machine's torchft worker. A new one gets the state from the others. SIGTERM ends it at once."""
    from torchft import Manager, ProcessGroupGloo

    learner = Learner()
    learner.load_checkpoint()
    store = distributed.TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
    timeout = timedelta(seconds=_COLLECTIVE_TIMEOUT)
    manager = Manager(
        ProcessGroupGloo(timeout),
        learner.load,
        learner.state,
        min_replica_size=1,
        use_async_quorum=False,  # a worker must know its rank to choose its row, and a new one then works at once
        timeout=timeout,
        rank=0,
        world_size=1,
        store_addr=HOST,
        store_port=store.port,
        lighthouse_addr=f"http://{HOST}:{_LIGHTHOUSE_PORT}",
        hostname=HOST,
    )
    manager.load_state_dict({"step": len(learner.steps), "batches_committed": 0})
    while True:
        manager.start_quorum()
        rank = manager.participating_rank()
        total = learner.next_message(rank) if not manager.errored() else torch.zeros(1)
        manager.allreduce(total, reduce_op=distributed.ReduceOp.SUM).wait()
        if manager.should_commit():
            learner.step(total)
            if rank == 0:
                learner.save_checkpoint()


def replay() -> None:
    """Take the checkpoint's steps again in one process, and write the largest difference between the weights."""
    disturbed = Learner()
    disturbed.load_checkpoint()
    learner = Learner()
    for _, rows in disturbed.steps:
        learner.step(sum(learner.message(row, rank) for rank, row in enumerate(rows)))
    difference = parameters_to_vector(learner.weights) - parameters_to_vector(disturbed.weights)
    Path(REPLAYED).write_text(json.dumps({"steps": disturbed.steps, "difference": difference.abs().max().item()}))


if __name__ == "__main__":
    PROGRAMS: dict[str, Callable[[], None]] = {
        "lighthouse": lighthouse,
        "torchft": torchft,
        "replay": replay,
    }
    PROGRAMS[sys.argv[1]]()
