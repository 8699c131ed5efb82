"""What a run tells other processes of itself. Reading it needs neither torch nor Ray."""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.reporting.curve import Points
from actors.reporting.step_times import Split
from zoray.evaluation import LOSS, Evaluation, Metric


@dataclass(frozen=True, slots=True)
class Progress:
    """Where a run is.

    Attributes:
        step, max_steps: committed steps, and the steps of the whole run.
        activity: what the run is doing, in words: "loading the model", "evaluating 5/13 batches", "training", ...
        loss: of the last step; None before the first.
        metric: what the loss stands for.
        answers: the latest completions of the best and the worst direction, with their mean rewards.
        first, last: the first and the latest evaluation.
        tokens_per_second: training tokens, of recent steps.
        split: where recent steps' time went.
        replicas: how many are starting or active.
        sent, received: bytes between the coordinator and all replicas since it started.
        remaining: seconds that the remaining steps will take, without evaluations; None before the first step.
        replica_steps: steps since it started, each counted once for every replica there was.
        weights, trainable: number of weights of the model, and of those that are trained; 0 before it is loaded.
        curve: of the training loss, from the first step on: (step, mean loss around it).
        warnings: the latest.
        metrics_url: where Prometheus finds the run.
    """

    step: int
    max_steps: int
    activity: str = "starting processes"
    loss: float | None = None
    metric: Metric = LOSS
    answers: tuple[tuple[float, str], ...] = ()
    first: Evaluation | None = None
    last: Evaluation | None = None
    tokens_per_second: float = 0.0
    split: Split = field(default_factory=Split)
    replicas: int = 0
    sent: int = 0
    received: int = 0
    remaining: float | None = None
    replica_steps: int = 0
    weights: int = 0
    trainable: int = 0
    curve: Points = ()
    warnings: tuple[str, ...] = ()
    metrics_url: str = ""


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """One replica.

    Attributes:
        name: r0, r1, ...; never used twice in a run.
        state: "starting" (loads the model, replays), "active" or "leaving".
        node: id of its machine, hexadecimal.
        host: name of its machine; on Kubernetes, of its pod.
        pids: of all its processes.
        step: the step its weights are known to be at; None while it starts.
        lag: committed steps it has not been seen to hold.
        item: what it runs, in words.
        seconds: how long it has been in this state.
        nodes: id of the machine of each process.
    """

    name: str
    state: str
    node: str
    host: str | None
    pids: tuple[int, ...]
    step: int | None
    lag: int | None
    item: str | None
    seconds: float
    nodes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RunStatus:
    """A run in progress.

    Attributes:
        run: its name.
        state: "starting", "running", "stopping" or how it ended.
        target: how many replicas it should have.
        replicas: those that are starting, active or leaving.
        progress: step, losses, speed, bytes, time left.
        faults: counters by kind.
        text: how it ended; None while it goes on.
        checks: passes that were repeated to check their slopes.
    """

    run: str
    state: str
    target: int
    replicas: tuple[ReplicaStatus, ...]
    progress: Progress
    faults: dict[str, int]
    text: str | None = None
    checks: int = 0

    def count(self, state: str) -> int:
        """How many replicas are in this state: "starting", "active" or "leaving"."""
        return sum(replica.state == state for replica in self.replicas)


def describe_replicas(target: int, active: int, starting: int) -> str:
    """How many of the wanted replicas work, and what the others do."""
    parts = [f"{active} of {target} replicas active"]
    if starting:
        parts.append(f"{starting} starting")
    if target > active + starting:
        parts.append(f"{target - active - starting} waiting for a machine")
    return "; ".join(parts)
