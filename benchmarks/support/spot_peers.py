"""The peers of benchmarks.elasticity.spot: the same LoRA run with Ray Train's elastic trainer, and with torchft.

    python -m benchmarks.support.spot_peers ray-train | lighthouse | torchft | replay

They run in the benchmark's folder. Both have what a careful user would write:

- A step reads the next rows of the data, one for each worker, so a change of the group skips and repeats none.
- The first worker saves a checkpoint after every step, to a disk that all machines share, and nobody waits for that.
- Their timeouts are as short as passes of equal length allow.

A step's all-reduce also carries the numbers of its rows, so the checkpoint lists the rows that it was trained on.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import psutil
import torch
from torch import distributed
from torch.nn.utils import parameters_to_vector

from actors.replica import stand_in
from benchmarks.support.spot_learner import Learner
from benchmarks.support.spot_machines import HOST
from benchmarks.support.spot_work import MOST_MACHINES, PASS_SECONDS, REPLAYED, RESTARTS

_LIGHTHOUSE_PORT = 29510
_COLLECTIVE_TIMEOUT = 2

RAY_TRAIN_SETTINGS = {
    "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.5",
    "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "3",
    "RAY_TRAIN_WORKER_HEALTH_CHECK_TIMEOUT_S": "10",
    "RAY_TRAIN_PREEMPTION_POLL_INTERVAL_S": "1",
    "TORCH_PROCESS_GROUP_SHUTDOWN_TIMEOUT_S": "1",
}


def ray_train() -> None:
    """Run Ray Train's driver. Its workers start as forks of a server on their machine, which has done the imports."""
    import ray
    from ray import train
    from ray.train.torch import TorchConfig, TorchTrainer

    folder = Path.cwd()

    def loop() -> None:
        os.chdir(folder)
        learner = Learner()
        learner.load_checkpoint()
        rank = distributed.get_rank()
        distributed.barrier()
        if rank == 0:
            with open(RESTARTS, "a") as restarts:
                print(psutil.Process().create_time(), time.time(), file=restarts)
        distributed.distributed_c10d._set_pg_timeout(timedelta(seconds=_COLLECTIVE_TIMEOUT))
        while True:
            total = learner.next_message(rank)
            distributed.all_reduce(total)
            learner.step(total)
            if rank == 0:
                learner.save_checkpoint()

    python = folder / "forked-python"
    python.write_text(f'exec {shlex.join([sys.executable, "-P", stand_in.__file__])} "spot-$SPOT_MACHINE" "$@"\n')
    os.environ.update(RAY_TRAIN_SETTINGS)
    ray.init(runtime_env={"env_vars": RAY_TRAIN_SETTINGS})
    scaling = train.ScalingConfig(num_workers=(1, MOST_MACHINES), elastic_resize_monitor_interval_s=5)
    run = train.RunConfig(
        storage_path=str(folder / "ray-train"),
        failure_config=train.FailureConfig(max_failures=-1),
        worker_runtime_env={"py_executable": f"sh {shlex.quote(str(python))}"},
    )
    TorchTrainer(loop, torch_config=TorchConfig("gloo", timeout_s=20), scaling_config=scaling, run_config=run).fit()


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
        "ray-train": ray_train,
        "lighthouse": lighthouse,
        "torchft": torchft,
        "replay": replay,
    }
    PROGRAMS[sys.argv[1]]()
