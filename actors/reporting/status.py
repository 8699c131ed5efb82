"""What a run tells other processes of itself. Reading it needs neither torch nor Ray."""

from __future__ import annotations

from dataclasses import dataclass, field

from zoray._core.evaluation import LOSS, Evaluation, Metric

Points = tuple[tuple[float, float], ...]


@dataclass(frozen=True, slots=True)
class Split:
    """Mean seconds of a recent step, and what they went to (per replica). Evaluations are not part of a step."""

    total: float = 0.0
    probe: float = 0.0
    commit: float = 0.0
    wait: float = 0.0


@dataclass(frozen=True, slots=True)
class Progress:
    """Where a run is.

    Attributes:
        step, max_steps: Numbers of the committed steps, and of the steps of the whole run.
        activity: What the run is doing, in words: "loading the model", "evaluating 5/13 batches", "training", ...
        loss, metric: Loss of the last step, or None before the first, and what it stands for.
        answers: Mean reward and latest completion of the best and of the worst direction.
        first, last, site_evaluations: First and latest evaluation, and each site's part of the latest.
        tokens_per_second, split: Training speed and times of recent steps.
        replicas: Number of replicas that are starting or active.
        sent, received: Bytes between the coordinator and all replicas since it started.
        remaining: Seconds that the remaining steps will take, without evaluations, or None before the first step.
        replica_steps: Sum of the numbers of replicas over the steps since it started.
        weights, trainable: Numbers of the model's weights, and of those that are trained. Both are 0 before it loads.
        curve: Training loss from the first step on, as (step, mean loss around it).
        metrics_url: Address at which Prometheus finds the run.
        goodput: Share of the replicas' time that went into committed passes, or None before a step.
        refusal: Reason why the latest replica could not join, or empty if it could.
        epsilon: Privacy budget that is spent, or None without privacy or before a step.
        completions: Statistics of the last step's completions, by their columns in the table of steps.
        sites_away: Sites without a replica that replies.
        hides_times: Whether the run is private, so that `split`, `remaining`, `goodput` and the speed stay unset.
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
    goodput: float | None = None
    refusal: str = ""
    epsilon: float | None = None
    completions: dict[str, float] = field(default_factory=dict)
    sites_away: tuple[str, ...] = ()
    site_evaluations: dict[str, Evaluation] = field(default_factory=dict)
    hides_times: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """One replica.

    Attributes:
        name: r0, r1, ..., or r0@SITE. No name is used twice in a run.
        state, seconds: "starting" (loads the model, replays), "active" or "leaving", and the time in that state.
        node, nodes: Hexadecimal id of its machine, and that of each process's machine.
        host: Name of its machine, or on Kubernetes of its pod.
        step, lag: Last known step of its weights, and the number of commits since. Both are None while it starts.
        item: What it runs, in words.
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
        state: "starting", "running", "stopping", or the reason of its end.
        target, replicas: Number of replicas that it should have, and those that are starting, active or leaving.
        faults: Counters by kind.
        text: How it ended, or None while it goes on.
        checks: Number of passes that were repeated to check their slopes.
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
        """Return the number of replicas in a state: "starting", "active" or "leaving"."""
        return sum(replica.state == state for replica in self.replicas)


def describe_replicas(target: int, active: int, starting: int, refused: bool = False) -> str:
    """Say how many of the wanted replicas work, and what the others do."""
    parts = [f"{active} of {target} replicas active"]
    if starting:
        parts.append(f"{starting} starting")
    if target > active + starting:
        awaited = "another attempt" if refused else "a machine"
        parts.append(f"{target - active - starting} waiting for {awaited}")
    return "; ".join(parts)
