"""The status of a run, as its coordinator or its folder tells it. Reading it needs neither torch nor Ray."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol
from urllib.parse import urljoin

from zoray.ledger.evaluation import LOSS, Evaluation, Metric

Points = tuple[tuple[float, float], ...]

RECENT = 50
"""Number of steps over which times and the noise scale are averaged."""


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
        step, max_steps: Number of committed steps, and the run's length in steps of the first size (0 if unknown).
        activity: What the run is doing, in words: "loading the model: 40%", "evaluating", "training", ...
        loss, metric: Loss of the last step, or None before the first, and what it stands for.
        answers: Mean reward and latest completion of the best and of the worst direction.
        first, last, site_evaluations: First and latest evaluation, and each site's part of the latest.
        tokens_per_second, split: Training speed and times of recent steps.
        replicas: Number of replicas that are starting or active.
        sent, received: Bytes of requests to replicas and of their replies since it started, also those for reducers.
        remaining: Seconds that the remaining steps will take, without evaluations, or None before the first step.
        replica_steps: Sum of the numbers of replicas over the steps since it started.
        weights, trainable: Numbers of the model's weights, and of those that are trained. Both are 0 before it loads.
        curve: Training loss from the first step on, as (step, mean loss around it).
        goodput: Share of the replicas' time that went into committed passes, or None before a step.
        refusal: Reason why the latest replica could not join, or empty if it could.
        epsilon: Privacy budget that is spent, or None without privacy or before a step.
        completions: Statistics of the last step's completions, by their columns in the table of steps.
        sites_away: Sites without a replica that replies.
        hides_times: Whether the run is private, so that `split`, `remaining`, `goodput`, `waiting` and the speed stay
            unset.
        done: Progress in steps of the first size, at most `max_steps`. None while the batch has never changed.
        batch_size, passes: Numbers of the last step's examples and passes. Both are 0 before a step.
        noise_scale: Number of examples whose gradient has as much noise as signal, or None while it is not known.
        useful_replicas: Number of replicas that run this many examples with one pass in each process.
        noise_is_lower_bound: Whether these two are only known to be at least so large.
        sites: Number of sites in the last step. Examples, tokens and useful replicas are those of one site.
        has_had_guests: Whether a guest has come since the coordinator started.
        waiting: Share of the replicas' time that recent steps spent waiting, or None while it is not known.
        advised_delay: The `delay` with which a new run would wait less, or 0 if none is advised.
        lacks_passes: Whether replicas wait much because a step has too few passes.
        gathered: Bytes of weights that shards have received inside their replicas since it started; 0 if it is private.
        machine_seconds: Time of the run's machines by use, since its first job started. Empty if it is private.
        distinct_examples: Number of different examples in the last step, or 0 if it is not known. `batch_size` counts
            an example once for each direction that uses it.
        forwards: Number of losses of single examples that SPSA computed in the last step; 0 with backprop.
        last_lost: Which replica was lost last, at which step and why. Empty if none was.
        uneven_share: Share of the time that equally fast processes idle because a fixed batch does not divide evenly.
        activations: Bytes that the shards of pipelines have received from each other since it started.
        transfer_share: Share of the time of recent passes in which they waited for weights or activations. None for
            resident replicas, and while it is not known.
        first_step, last_step: Steps of the evaluations `first` and `last`.
        page_token: Token that opens the run's page and `/status`. It allows no change.
        least_useful_replicas, most_useful_replicas: The range of `useful_replicas` while that is not steady, or None.
        useful_batch_size: Examples up to which the measured noise scale lets a batch grow, or 0 while it is not known.
            It follows only large changes of that scale.
        batch_limit: Examples at which a growing batch stops by itself, or 0 without `grow` or with `max_batch_size`.
        is_limited_by_noise: Whether the noise scale sets that limit, and not the number of steps.
        shortest_step: Time of a recent step's longest pass and its commit, in times of a mean pass. More replicas do
            not shorten it. 0 while it is not known.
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
    done: float | None = None
    batch_size: int = 0
    passes: int = 0
    examples_per_second: float = 0.0
    noise_scale: float | None = None
    useful_replicas: int | None = None
    noise_is_lower_bound: bool = False
    sites: int = 0
    has_had_guests: bool = False
    waiting: float | None = None
    advised_delay: int = 0
    lacks_passes: bool = False
    gathered: int = 0
    machine_seconds: dict[str, float] = field(default_factory=dict)
    distinct_examples: int = 0
    forwards: int = 0
    last_lost: str = ""
    uneven_share: float = 0.0
    activations: int = 0
    transfer_share: float | None = None
    first_step: int | None = None
    last_step: int | None = None
    page_token: str = ""
    least_useful_replicas: int | None = None
    most_useful_replicas: int | None = None
    useful_batch_size: int = 0
    batch_limit: int = 0
    is_limited_by_noise: bool = False
    shortest_step: float = 0.0

    @property
    def step_examples(self) -> int:
        """Return the number of different examples in the last step, or without a record of it the batch's size."""
        return self.distinct_examples or self.batch_size

    @property
    def steps_per_second(self) -> float:
        """Return the speed of recent steps, or 0 if it is not known."""
        return self.examples_per_second / self.batch_size if self.batch_size else 0.0

    @property
    def completed(self) -> float:
        """Return how much of `max_steps` is done, whether or not the batch has changed."""
        return self.step if self.done is None else self.done

    @property
    def page_url(self) -> str:
        """Return the address of the run's page with its token, or empty if it has no server."""
        return self.metrics_url and urljoin(self.metrics_url, f"./{self.page_token}/")

    @property
    def scope(self) -> str:
        """Return the words that follow a number of examples or replicas: " at each site", or none."""
        return " at each site" if self.sites else ""


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """One replica.

    Attributes:
        name: r0, r1, ..., with @SITE behind it or GUEST/ before it. No name is used twice in a run.
        state, seconds: "starting" (loads the model, replays), "active" or "leaving", and the time in that state.
        node, nodes: Hexadecimal id of its machine, and that of each process's machine.
        host: Name of its machine, or on Kubernetes of its pod.
        step, lag: Last known step of its weights, and the number of commits since. Both are None while it starts.
        item: What it runs, in words.
        guest: Name of the guest that has it, or empty.
        hosts: Names of all its machines, each once.
        is_silent: Whether one of them does not reply, so that it gets no work.
        stuck_in: The phase in which it makes no progress, or empty.
        pass_share: Its share of the passes in the last 10 commits. None while it starts, and in a private run.
        adds_nothing: Whether it could have worked in all those steps, and has none of their passes: it is too slow, or
            a step has too few.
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
    guest: str = ""
    hosts: tuple[str, ...] = ()
    is_silent: bool = False
    stuck_in: str = ""
    pass_share: float | None = None
    adds_nothing: bool = False


@dataclass(frozen=True, slots=True)
class RunStatus:
    """A run, in progress or stored. A stored one has no replicas.

    Attributes:
        state: "starting", "running", "stopping", or its end: "done", "stopped", "failed", "numerics", "storage". A
            stored run is "lost" if its job was killed, and "damaged" if its folder cannot be used as it is.
        target, replicas: Number of replicas that it should have, and those that are starting, active or leaving.
        faults: Counters by kind.
        text: How it ended or what is damaged, or None while it goes on.
        checks: Number of passes that were repeated to check their slopes.
        grow: What the batch follows: "replicas", "noise", or None if only its schedule.
        lead: Name of the guest that has taken the run over, or empty.
        capacity: Number of replicas' processes that fit on the run's own cluster, with those that it has, or None if no
            limit is known.
        machines: For each host name in its cluster: "usable", "faulty" while it is left out, or "excluded" by the user.
            On Kubernetes, it has the pods and their nodes.
        gpus: The same for each GPU that a replica has had, by a name such as `gpu-7/GPU-8f3a1c2e`.
        cordon: The Kubernetes nodes that are faulty, or have a faulty GPU. New pods may get those again.
        steps_redone: Number of committed steps that were removed, because a faulty replica took part in them.
    """

    run: str
    state: str
    target: int
    replicas: tuple[ReplicaStatus, ...]
    progress: Progress
    faults: dict[str, int]
    text: str | None = None
    checks: int = 0
    grow: str | None = None
    lead: str = ""
    capacity: int | None = None
    machines: dict[str, str] = field(default_factory=dict)
    gpus: dict[str, str] = field(default_factory=dict)
    cordon: tuple[str, ...] = ()
    steps_redone: int = 0

    @property
    def left_out(self) -> list[str]:
        """Return the machines and GPUs that get no replica, each as in "gpu-7/gpu3 (faulty)"."""
        return [f"{name} ({why})" for name, why in (self.machines | self.gpus).items() if why != "usable"]

    @property
    def cordon_command(self) -> str:
        """Return the command that keeps new pods off the faulty nodes, or "" if there are none."""
        return shlex.join(["kubectl", "cordon", *self.cordon]) if self.cordon else ""

    @property
    def guests(self) -> dict[str, int]:
        """Return the number of each guest's replicas. `target` includes them."""
        return dict(Counter(replica.guest for replica in self.replicas if replica.guest))

    @property
    def adding_nothing(self) -> list[str]:
        """Return the replicas that add nothing to the run's speed, each as in "r3 on gpu-7"."""
        return [f"{one.name} on {', '.join(one.hosts)}" for one in self.replicas if one.adds_nothing]

    @property
    def own_replicas(self) -> int:
        """Return the number of starting or active replicas in the run's own cluster, so without those of guests."""
        return self.progress.replicas - sum(self.guests.values())

    def count(self, state: str) -> int:
        """Return the number of replicas in a state: "starting", "active" or "leaving"."""
        return sum(replica.state == state for replica in self.replicas)


class Log(Protocol):
    """Where a transport tells the user what happens: a run's `Journal`, or a guest's screen."""

    progress: Progress

    def say(self, text: str) -> None:
        """Show a line."""

    def warn(self, *texts: str) -> None:
        """Show those warnings that are new."""


def describe_replicas(target: int, active: int, starting: int, refused: bool = False) -> str:
    """Say how many of the wanted replicas work, and what the others do."""
    parts = [f"{active} of {target} replicas active"]
    if starting:
        parts.append(f"{starting} starting")
    if target > active + starting:
        awaited = "another attempt" if refused else "a machine"
        parts.append(f"{target - active - starting} waiting for {awaited}")
    return "; ".join(parts)


def position(step: int, done: float | None, max_steps: int) -> str:
    """Say how far a run is: "12/100", or "12 (43%)" once its batch has changed. The arguments are as in `Progress`."""
    if not max_steps:
        return f"{step}/?"
    if done is None:
        return f"{step}/{max_steps}"
    return f"{step} ({min(100, int(100 * done / max_steps))}%)"


def after_row(progress: Progress, row: Mapping[str, Any]) -> Progress:
    """Return the progress at the position that a row of the table of steps has reached."""
    step = row.get("step", -1) + 1
    return replace(progress, step=step, done=None if row.get("progress", step) == step else row["progress"])


def evaluation_of(row: Mapping[str, Any]) -> Evaluation:
    """Return the evaluation in a row of the table of evaluations."""
    return Evaluation.of_row(row)


def distinct_per_second(row: Mapping[str, float]) -> float | None:
    """Return the distinct examples per second of a step's row. Its own column counts each one for each direction."""
    speed = row.get("examples_per_second")
    if speed is None or "distinct_examples" not in row:
        return speed
    return speed * row["distinct_examples"] / row["batch_size"]
