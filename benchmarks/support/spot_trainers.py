"""How each trainer of benchmarks.elasticity.spot is started, and what it has committed."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, override

from actors.metrics.machine_time import seconds_in
from benchmarks.support.commands import rows, zoray
from benchmarks.support.spot_work import (
    CHECKPOINT,
    DATA,
    MAX_LENGTH,
    MODEL,
    MOST_MACHINES,
    REPLAYED,
)
from zoray.ledger.commits import Commit
from zoray.ledger.log import Ledger

_PEERS = [sys.executable, "-m", "benchmarks.support.spot_peers"]

_DIRECTIONS_PER_PASS = 4


class Step(NamedTuple):
    """A committed step. `rows` are places in the order in which the run reads its data."""

    time: float
    passes: int
    rows: Sequence[int]


class Outcome(NamedTuple):
    """What a trainer has committed, and how its weights compare with those of the same steps without any fault."""

    steps: list[Step]
    weights: str


class Trainer(ABC):
    """A trainer that runs in a folder.

    Attributes:
        processes: Number of passes that a machine runs at a time.
        settings: Environment variables that it needs on all machines.
    """

    processes = 1
    settings: ClassVar[dict[str, str]] = {}

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @abstractmethod
    def on_head(self) -> list[str]:
        """Return the command that starts the run."""

    def on_machine(self, name: str) -> list[list[str]]:
        """Return the commands that a new machine runs beside its raylet."""
        return []

    @abstractmethod
    def working_machines(self) -> int:
        """Return the number of machines that took part in the newest step, or 0."""

    def own_account(self, began: float, ended: float) -> float | None:
        """Return the share of machine time in passes between two times, if the run itself reports it."""
        return None

    @abstractmethod
    def outcome(self, environment: dict[str, str]) -> Outcome:
        """Read the run when all of its processes have ended, and repeat it without faults."""


class Zoray(Trainer):
    """`zoray train` with a batch that follows the replicas: AdamW, or SPSA on two ZeRO-3 shards in each machine."""

    settings: ClassVar = {"RAY_preload_python_modules": "benchmarks.support.spot_padding"}

    def __init__(self, folder: Path, on_shards: bool, overrides: Sequence[str] = ()) -> None:
        super().__init__(folder)
        self.path = folder / "runs" / "spot"
        self.processes = 2 if on_shards else 1
        self._overrides = overrides
        self._follows_replicas = "grow=null" not in overrides
        keys: dict[str, Any] = {"model": MODEL, "task": {"kind": "causal_lm", "train": DATA, "max_length": MAX_LENGTH}}
        keys |= {"replicas": MOST_MACHINES, "grow": "replicas", "max_steps": 100_000, "lr_scheduler_type": "constant"}
        keys["max_batch_size"] = 4096  # the peers' batch has no limit
        if on_shards:
            keys |= {"trainable": "calibrated"}
            keys |= {"directions": 2 * _DIRECTIONS_PER_PASS, "directions_per_pass": _DIRECTIONS_PER_PASS}
            keys |= {"per_direction_batch_size": 1, "memory": {"kind": "zero3", "shards": 2}}
        else:
            keys |= {"optimizer": "adamw", "batch_size": 1, "per_pass_batch_size": 1}
        (folder / "run.yaml").write_text(json.dumps(keys))

    @override
    def on_head(self) -> list[str]:
        return [sys.executable, "-m", "zoray", "train", "run.yaml", "run_name=spot", *self._overrides]

    @override
    def working_machines(self) -> int:
        last = rows(self.path)[-1:] if self.path.exists() else []
        if not last:
            return 0
        with_work = last[0]["passes"] // self.processes if self._follows_replicas else MOST_MACHINES
        return min(last[0]["replicas"], with_work)

    @override
    def own_account(self, began: float, ended: float) -> float:
        totals = [seconds_in(row) for row in rows(self.path) if began < row["time"] <= ended]
        spent = {use: totals[-1][use] - totals[0][use] for use in totals[0]}
        return spent["passes"] / sum(spent.values())

    @override
    def outcome(self, environment: dict[str, str]) -> Outcome:
        table = rows(self.path)
        with Ledger.open(self.path / "ledger") as ledger:
            commits = list(ledger.commits(0, len(table)))
        steps = []
        for row, commit in zip(table, commits, strict=True):
            passes = row["passes"]
            read = commit.pace.examples if commit.pace else passes * (commit.step + 1)
            steps.append(Step(row["time"], passes, range(read - passes, read)))  # a pass has one row
        return Outcome(steps, "identical" if self._undisturbed_equals(commits, environment) else "different")

    def _undisturbed_equals(self, commits: list[Commit], environment: dict[str, str]) -> bool:
        """Return whether one resident replica makes the same commits and weights. The batch must be fixed."""
        words = ["replicas=1", "memory={kind: resident, shards: 1}"]
        command = [
            "nice",
            sys.executable,
            "-m",
            "zoray",
            "train",
            "run.yaml",
            "run_name=alone",
            *self._overrides,
            *words,
        ]
        environment = {name: environment[name] for name in environment if name not in {"RAY_ADDRESS", *self.settings}}
        path = self.path.with_name("alone")
        with subprocess.Popen(command, cwd=self.folder, env=environment, stdout=subprocess.DEVNULL) as run:
            while not path.exists() or len(rows(path)) < len(commits):
                if run.poll() is not None:
                    raise ChildProcessError("The undisturbed run has ended too early.")
                time.sleep(2.0)
            run.send_signal(signal.SIGINT)
        with Ledger.open(path / "ledger") as ledger:
            same_commits = list(map(_content, ledger.commits(0, len(commits)))) == list(map(_content, commits))
        return same_commits and self._adapter("spot", len(commits)) == self._adapter("alone", len(commits))

    def _adapter(self, run: str, step: int) -> bytes:
        """Return the exported weights of a run's step."""
        target = self.folder / f"{run}-adapter"
        zoray("export", run, "--adapter", f"--step={step}", f"--to={target}", folder=self.folder).check_returncode()
        return (target / "adapter_model.safetensors").read_bytes()


def _content(commit: Commit) -> Commit:
    """Return a commit without its place in the chain of hashes, which begins with the run's keys."""
    return replace(commit, previous=b"", hash=b"")


class Torchft(Trainer):
    """torchft, with a worker on each machine and its lighthouse on the head. It does not use Ray."""

    @override
    def working_machines(self) -> int:
        import torch

        checkpoint = self.folder / CHECKPOINT
        return len(json.loads(torch.load(checkpoint)["steps"])[-1][1]) if checkpoint.exists() else 0

    @override
    def outcome(self, environment: dict[str, str]) -> Outcome:
        subprocess.run(["nice", *_PEERS, "replay"], cwd=self.folder, env=environment, check=True)
        replayed = json.loads((self.folder / REPLAYED).read_text())
        weights = f"differ by {replayed['difference']:.0e}" if replayed["difference"] else "identical"
        return Outcome([Step(at, len(read), read) for at, read in replayed["steps"]], weights)

    @override
    def on_head(self) -> list[str]:
        return [*_PEERS, "lighthouse"]

    @override
    def on_machine(self, name: str) -> list[list[str]]:
        return [[*_PEERS, "torchft"]]
