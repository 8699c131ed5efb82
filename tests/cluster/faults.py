"""Faults by (replica, step) in a run of AdamW on several raylets, whose passes are large enough for reducers.

    runs = Runs(cluster, replicas=2, delay=1)
    alone = runs.alone()
    assert runs.disturbed(Fault("r0", 2, "reducer"), Fault("r1", 4, "coordinator")) == alone

Ray calls `install` in each worker, and a replica then strikes from within a pass. The first pass waits for all
replicas and reducers.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from tests.support.hold import HOOK

if TYPE_CHECKING:
    from tests.support.ray_nodes import Cluster

_FOLDER = "ZORAY_TEST_FAULTS"

KEYS = {
    "task": {"kind": "causal_lm", "train": "train.jsonl", "max_length": 16},
    "optimizer": "adamw",
    "trainable": {"lora": {"r": 512}},  # 264 KB a pass
    "slope_bits": 8,
    "batch_size": 8,
    "per_pass_batch_size": 1,
    "learning_rate": 1e-3,
    "max_steps": 8,
}


class Fault(NamedTuple):
    """Strikes in the second pass that a replica runs of a step, this one or a later. Its first is sent by then.

    A pipeline gets several passes in one request. There the fault strikes before all of them.

    The victim is killed, or stopped if `freezes`. A reducer is that of the replica's machine. A machine is its
    raylet, its reducer and its replica.
    """

    replica: str
    step: int
    victim: Literal["reducer", "replica", "coordinator", "machine"]
    freezes: bool = False


class Runs:
    """Starts a head and a node for each replica. `keys` go into the run file."""

    def __init__(self, cluster: Cluster, replicas: int = 2, **keys: Any) -> None:
        self._cluster = cluster
        self._replicas = replicas
        self._folder = cluster.folder / "faults"
        self._folder.mkdir()
        model = json.dumps(str(cluster.model))
        lines = [f"model: {model}", *(f"{key}: {json.dumps(value)}" for key, value in (KEYS | keys).items())]
        (cluster.folder / "large.yaml").write_text("\n".join(lines))
        cluster.env |= {_FOLDER: str(self._folder), HOOK: f"{__name__}.install"}
        cluster.start_head(**{"num-cpus": "0"})
        for _ in range(replicas):
            cluster.add()

    def alone(self) -> dict[str, bytes]:
        """Return the ledger of one replica, whose passes the coordinator sums."""
        return self._train("alone", 1, [])

    def disturbed(self, *faults: Fault) -> dict[str, bytes]:
        """Return the ledger of a run with reducers, in which each of these faults has struck."""
        ledger = self._train("disturbed", self._replicas, faults)
        assert len(list(self._folder.glob("struck-*"))) == len(faults), self.log
        return ledger

    @property
    def log(self) -> str:
        """The log of the disturbed run."""
        return (self._cluster.folder / "runs" / "disturbed" / "log.txt").read_text()

    @property
    def reducers(self) -> list[int]:
        """The process of each reducer that has made a part of a commit."""
        return [int(path.name.rpartition("-")[2]) for path in self._folder.glob("summed-*")]

    def _train(self, name: str, replicas: int, faults: Any) -> dict[str, bytes]:
        (self._folder / "plan.json").write_text(json.dumps({"replicas": replicas, "faults": faults}))
        self._cluster.run("train", "large.yaml", f"run_name={name}", f"replicas={replicas}")
        return self._cluster.ledger(name)


def install() -> None:
    """Make this worker's replica strike, and its reducer leave its process id."""
    import ray

    from actors.cluster.ray_reducers import ReducerActor
    from actors.cluster.ray_transport import RayTransport
    from actors.protocol.wire import items_of
    from actors.replica.actor import ReplicaActor
    from zoray.step.codecs.jobs import MeanBlocks
    from zoray.step.records import Kind

    folder = Path(os.environ[_FOLDER])
    plan = json.loads((folder / "plan.json").read_text()) if (folder / "plan.json").exists() else {"replicas": 1}
    if plan["replicas"] == 1:
        RayTransport.reducer_hosts = lambda *_: None
        return
    work = ReplicaActor.work
    run = ReducerActor.run
    pull = ReducerActor.pull
    passes = Counter[int]()

    def latest_reducer() -> Path:
        return folder / f"reducer-{ray.get_runtime_context().get_node_id()}"

    def noted_run(self: ReducerActor, *arguments: Any) -> object:
        value = run(self, *arguments)
        if isinstance(value, MeanBlocks):
            (folder / f"summed-{os.getpid()}").touch()
            latest_reducer().write_text(str(os.getpid()))
        return value

    def noted_pull(self: ReducerActor, references: list[Any]) -> None:
        (folder / f"started-{os.getpid()}").touch()
        pull(self, references)

    def own_raylet() -> int:
        return int(os.environ["RAY_RAYLET_PID"])

    def process_of(victim: str) -> int | None:
        if victim == "coordinator":
            return json.loads((folder.parent / "runs" / "disturbed" / "state.json").read_text())["pid"]
        if victim == "replica":
            return os.getpid()
        if not latest_reducer().exists() or not (pid := latest_reducer().read_text()):
            return None
        latest_reducer().unlink()
        return int(pid)

    def disturbed_work(self: ReplicaActor, request: bytes) -> bytes:
        item, *further = items_of(request)
        (folder / f"joined-{self.joined.name}").touch()
        if item.kind is Kind.PASS:
            while any(len(list(folder.glob(marks))) < plan["replicas"] for marks in ("joined-*", "started-*")):
                time.sleep(0.05)
            time.sleep(0.05)  # so that no replica takes all passes of a step
            has_second = passes[item.step] < 2 <= passes[item.step] + 1 + len(further)
            passes[item.step] += 1 + len(further)
            for number, fault in enumerate(map(Fault._make, plan["faults"])):
                struck = folder / f"struck-{number}"
                is_due = fault.replica == self.joined.name and item.step >= fault.step and has_second
                if is_due and not struck.exists() and (pid := process_of(fault.victim)):
                    struck.touch()
                    victims = [own_raylet(), pid, os.getpid()] if fault.victim == "machine" else [pid]
                    for victim in victims:
                        os.kill(victim, signal.SIGSTOP if fault.freezes else signal.SIGKILL)
        return work(self, request)

    ReplicaActor.work = disturbed_work
    ReducerActor.run = noted_run
    ReducerActor.pull = noted_pull
