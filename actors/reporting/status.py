"""What a run tells other processes of itself. Reading it needs neither torch nor Ray."""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.reporting.curve import Points
from actors.reporting.step_times import Split
from zoray._core.evaluation import LOSS, Evaluation, Metric


@dataclass(frozen=True, slots=True)
class Progress:
    """Where a run is.

    Attributes:
        step, max_steps: count the committed steps, and the steps of the whole run.
        activity: is what the run is doing, in words: "loading the model", "evaluating 5/13 batches", "training", ...
        loss: is the loss of the last step, or None before the first.
        metric: is what the loss stands for.
        answers: are the latest completions of the best and the worst direction, with their mean rewards.
        first, last: are the first and the latest evaluation.
        tokens_per_second: is the rate of training tokens in recent steps.
        split: says where recent steps' time went.
        replicas: says how many are starting or active.
        sent, received: count the bytes between the coordinator and all replicas since it started.
        remaining: holds the seconds that the remaining steps will take, without evaluations, or None before the first
            step.
        replica_steps: counts the steps since it started, each counted once for every replica there was.
        weights, trainable: count the model's weights, and those that are trained. Both are 0 before it is loaded.
        curve: traces the training loss from the first step on, as (step, mean loss around it).
        warnings: holds the latest warnings.
        metrics_url: says where Prometheus finds the run.
        goodput: is the share of the replicas' time that went into committed passes, or None before a step.
        refusal: says why the latest replica could not join, or is empty if it could.
        epsilon: is the privacy budget that is spent, or None without privacy or before a step.
        completions: holds the last step's statistics of completions, by their columns in the table of steps.
        sites_away, site_evaluations: name the sites without a replica that replies, and divide `last` by site.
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
        name: is r0, r1, ..., or r0@SITE; never used twice in a run.
        state: is "starting" (loads the model, replays), "active" or "leaving".
        node: is the id of its machine, hexadecimal.
        host: is the name of its machine; on Kubernetes, of its pod.
        pids: are the ids of all its processes.
        step: is the step its weights are known to be at, or None while it starts.
        lag: counts the committed steps it has not been seen to hold.
        item: is what it runs, in words.
        seconds: says how long it has been in this state.
        nodes: has the id of the machine of each process.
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
        run: is its name.
        state: is "starting", "running", "stopping" or how it ended.
        target: says how many replicas it should have.
        replicas: are those that are starting, active or leaving.
        progress: has the step, the losses, the speed, the bytes and the time left.
        faults: has counters by kind.
        text: says how it ended, or None while it goes on.
        checks: counts the passes that were repeated to check their slopes.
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
        """Return how many replicas are in this state: "starting", "active" or "leaving"."""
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
