"""A long run on shards through kills, freezes, hangs and cuts. It needs root, iproute2 and nftables.

    python -m benchmarks.elasticity.soak [--seed N]

SPSA trains the small model of the tests on two replicas of two ZeRO-3 shards. The head and three workers each have a
network of their own, and Ray has its default timeouts. Every 15 steps one fault strikes while the run works, once both
replicas are back. The kinds of faults take turns in a random order. `stall_timeout` is 30 s, so that a hang does not
take two minutes. In the end, the ledger is compared with that of one whole replica to which nothing happens.

There is no autoscaler. So a worker that Ray has dropped is started again, and `zoray scale --admit` takes back one that
the run leaves out for its faults.
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.support.figures import Figure, record
from tests.cluster.hosts import WORKERS, separate_hosts
from tests.cluster.sickness import switch
from tests.support.ray_nodes import TIMEOUT, until
from tests.support.tiny_models import make_model

STEPS = 500
STEPS_BETWEEN_FAULTS = 15
SECONDS = (2.0, 25.0)
"""Least and most seconds of a freeze or a cut. A coordinator is replaced after 10, and Ray fails calls after 20."""

_KEYS = (f"max_steps={STEPS}", "directions=8", "directions_per_pass=2", "save_steps=50", "stall_timeout=30")
_RUN = "soak"


class Faults:
    """What can happen to the run on some `tests.cluster.hosts.Hosts`."""

    def __init__(self, hosts: Any, chance: random.Random) -> None:
        self._hosts = hosts
        self._chance = chance
        self._replicas: list[dict[str, Any]] = []
        self.kinds: dict[str, list[Callable[[], None]]] = {
            "kills": [self._kill_shard, self._kill_coordinator, self._kill_machine],
            "freezes": [self._freeze_shard, self._freeze_coordinator],
            "hangs": [self._hang],
            "cuts": [self._cut_off_worker, self._cut_off_head],
        }

    def has_both_replicas(self) -> bool:
        """Bring back the machines that are dropped or left out, and return whether two replicas work."""
        self._hosts.restart_dropped()
        if self._hosts.start("status", _RUN, "--json").wait():  # a coordinator is taking over
            return False
        status = json.loads(self._hosts.output("status"))
        for host, standing in status.get("machines", {}).items():
            if standing == "faulty":
                self._hosts.start("scale", _RUN, "--admit", host).wait()
        replicas = status.get("replicas", [])
        self._replicas = [one for one in replicas if one["state"] == "active" and not one["stuck_in"]]
        return len(self._replicas) == len(replicas) == 2

    def _shard(self) -> psutil.Process:
        return psutil.Process(self._chance.choice(self._chance.choice(self._replicas)["pids"]))

    def _coordinator(self) -> psutil.Process:
        return psutil.Process(self._hosts.state(_RUN)["pid"])

    def _kill_shard(self) -> None:
        self._shard().kill()

    def _kill_coordinator(self) -> None:
        self._coordinator().kill()

    def _kill_machine(self) -> None:
        self._hosts.reboot(self._chance.choice(self._replicas)["host"])

    def _freeze_shard(self) -> None:
        self._freeze(self._shard())

    def _freeze_coordinator(self) -> None:
        self._freeze(self._coordinator())

    def _freeze(self, process: psutil.Process) -> None:
        process.suspend()
        time.sleep(self._chance.uniform(*SECONDS))
        with suppress(psutil.NoSuchProcess):
            process.resume()

    def _hang(self) -> None:
        switch(self._hosts, "any.pass", "sleep")

    def _cut_off_worker(self) -> None:
        with self._hosts.cut([self._chance.choice(self._replicas)["host"]], ["head", *WORKERS]):
            time.sleep(self._chance.uniform(*SECONDS))

    def _cut_off_head(self) -> None:
        with self._hosts.cut(["head"], WORKERS):
            time.sleep(self._chance.uniform(*SECONDS))


def soak(folder: Path, seed: int = 0) -> Figure:
    """Disturb a run from its first steps to its last ones."""
    chance = random.Random(seed)
    struck = Counter[str]()
    lost = 0
    with separate_hosts(folder, make_model("gpt2", folder, n_layer=1)) as hosts:
        objective = folder / "slow_objective.py"  # it sleeps in a run that is held, so that faults strike in passes
        objective.write_text(objective.read_text().replace("sleep(0.5", "sleep(0.05"))
        hosts.run("train", "run.yaml", "run_name=alone", *_KEYS)
        hosts.hold(1)
        run = hosts.start(
            "train", "run.yaml", f"run_name={_RUN}", *_KEYS, "replicas=2", "memory={kind: zero3, shards: 2}"
        )
        faults = Faults(hosts, chance)
        turns: list[tuple[str, Callable[[], None]]] = []
        for step in range(STEPS_BETWEEN_FAULTS, STEPS - STEPS_BETWEEN_FAULTS, STEPS_BETWEEN_FAULTS):
            hosts.reach(_RUN, step, run)
            until(faults.has_both_replicas, "both replicas")
            if not turns:
                turns = [(kind, strike) for kind, strikes in faults.kinds.items() for strike in strikes]
                chance.shuffle(turns)
            kind, strike = turns.pop()
            print(f"step {step}: {strike.__name__.strip('_')}", flush=True)
            hosts.allow(step + STEPS_BETWEEN_FAULTS)
            time.sleep(chance.uniform(0.1, 0.4))
            reached = hosts.steps(_RUN)
            strike()
            struck[kind] += 1
            lost += max(0, reached - hosts.steps(_RUN))
        hosts.release()
        if run.wait(TIMEOUT):
            raise ChildProcessError(hosts.output("train"))
        return Figure(
            "shards",
            faults=struck.total(),
            kills=struck["kills"],
            freezes=struck["freezes"],
            hangs=struck["hangs"],
            cuts=struck["cuts"],
            steps=hosts.steps(_RUN),
            lost=lost,
            ledger="identical" if hosts.ledger(_RUN) == hosts.ledger("alone") else "different",
        )


def main() -> None:
    """Measure, and record the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0)
    seed = parser.parse_args().seed
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"The logs are in {folder}", flush=True)
    record(__file__, [soak(folder, seed)], is_trial=bool(seed))


if __name__ == "__main__":
    main()
