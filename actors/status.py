"""What a run tells other processes of itself. Reading it needs neither torch nor Ray."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from statistics import median_low
from typing import TYPE_CHECKING

from actors.step_times import RECENT as RECENT  # moved
from actors.step_times import Split as Split  # moved
from zoray.evaluation import LOSS, Evaluation, Metric
from zoray.protocol.membership import Membership
from zoray.protocol.messages import Finish, Kind
from zoray.protocol.state import Phase, State

if TYPE_CHECKING:
    from zoray.identity import Identity


@dataclass(frozen=True, slots=True)
class Progress:
    """Where a run is.

    Attributes:
        step, max_steps: committed steps, of so many.
        activity: what the run is doing, for people: "loading the model", "evaluating 5/13 batches", "training", ...
        loss: of the last step; None before the first.
        metric: what the loss stands for.
        answers: the latest answers of the best and the worst direction, with their mean rewards.
        first, last: the first and the latest evaluation.
        tokens_per_second: training tokens, of recent steps.
        split: where recent steps' time went.
        replicas: live ones.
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
        target: replicas there should be.
        replicas: those there are.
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


@dataclass(frozen=True, slots=True)
class Introduction:
    """What a replica says of itself when it has loaded the model.

    Attributes:
        identity: compared with that of the other replicas and of the ledger.
        header: of the ledger, if this is a new run.
        weights, trainable: number of weights of the model, and of those that are trained.
        eval_batches, tokens_per_example: of the task.
        warnings: what the user should know about the model and the data.
        host, pids: of the replica's processes.
    """

    identity: Identity
    header: dict[str, object]
    weights: int
    trainable: int
    eval_batches: int
    tokens_per_example: float
    warnings: tuple[str, ...]
    host: str
    pids: tuple[int, ...]


def describe_replicas(target: int, active: int, starting: int) -> str:
    """How many of the wanted replicas work, and what the others do."""
    parts = [f"{active} of {target} replicas active"]
    if starting:
        parts.append(f"{starting} starting")
    if target > active + starting:
        parts.append(f"{target - active - starting} waiting for a machine")
    return "; ".join(parts)


def first_estimate(state: State, progress: Progress) -> float | None:
    """Seconds that a run will take, from the passes of its first step; None if there is nothing to tell it from."""
    settings = state.settings
    durations = state.durations.get(Kind.PASS, ())
    if settings.keeps_batches:  # the first step reads the examples, and the others take no time beside it
        steps = 1 if progress.loss is None else 0
    else:
        steps = settings.max_steps - state.step
        durations = durations[len(state.members) :]  # a replica's first pass warms it up, and may compile
    if state.phase is not Phase.PROBING or not durations or not steps:
        return None
    done, total = state.progress_of(Kind.PASS)
    at_once = min(total, max(1, len(state.members)))
    return median_low(durations) * (total * steps - done) / at_once


def describe(
    run: str,
    finish: Finish | None,
    members: Membership,
    state: State | None,
    introductions: Mapping[str, Introduction],
    progress: Progress,
    now: float,
) -> RunStatus:
    """Put together what both kernels know; `now` is the time of their clock, in seconds."""
    replicas = []
    for name, slot in members.replicas.items():
        member = state.members.get(name) if state is not None else None
        known = introductions.get(name)
        replicas.append(
            ReplicaStatus(
                name=name,
                state=slot.phase.value,
                node=slot.node,
                host=known.host if known else members.hosts.get(slot.node),
                pids=known.pids if known else (),
                step=member.held if member else None,
                lag=state.step - member.held if state and member else None,
                item=str(member.items[0]) if member and member.items else None,
                seconds=now - slot.since,
                nodes=slot.nodes,
            )
        )
    phase = finish.reason if finish else "starting" if state is None else "stopping" if state.stopping else "running"
    faults = asdict(state.counters) if state else {}
    checks = faults.pop("checks", 0)
    return RunStatus(
        run=run,
        state=phase,
        target=members.target,
        replicas=tuple(replicas),
        progress=progress,
        faults=faults,
        text=finish.text if finish else None,
        checks=checks,
    )


Points = tuple[tuple[float, float], ...]


class Curve:
    """Means of a noisy quantity over groups of `width` steps; the width doubles when there are too many groups.

    Args:
        limit: most points of the curve; an even number.
    """

    def __init__(self, limit: int = 128) -> None:
        self.limit, self.width = limit, 1
        self._sums: list[tuple[int, float, int]] = []  # of steps and values, and their number

    @classmethod
    def of(cls, values: Iterable[tuple[int, float]], limit: int = 128) -> Curve:
        """The curve of (step, value) pairs."""
        curve = cls(limit)
        for step, value in values:
            curve.add(step, value)
        return curve

    @property
    def points(self) -> Points:
        """(mean step, mean value) of each group that has a finite value."""
        return tuple((steps / n, total / n) for steps, total, n in self._sums if n)

    def add(self, step: int, value: float) -> None:
        """Add the value of a step; values that are not finite are ignored."""
        while step // self.width >= self.limit:
            pairs = zip(self._sums[::2], [*self._sums[1::2], (0, 0.0, 0)], strict=False)
            self._sums = [(i + j, a + b, m + n) for (i, a, m), (j, b, n) in pairs]
            self.width *= 2
        group = step // self.width
        self._sums += [(0, 0.0, 0)] * (group + 1 - len(self._sums))
        if math.isfinite(value):
            steps, total, n = self._sums[group]
            self._sums[group] = (steps + step, total + value, n + 1)
