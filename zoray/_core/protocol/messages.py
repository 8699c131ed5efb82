"""What goes in and out of the state machine: work items, their results, events and actions.

A work item of step t runs on the weights at step t, and its result depends on nothing else. So any replica may run it,
also twice or late.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Literal, NamedTuple

from zoray._core.evaluation import Evaluation
from zoray._core.ledger.commits import Commit
from zoray._core.methods.probes import StepUpdate
from zoray._core.records import PassResult
from zoray.errors import ConfigError, ResourceError, ZorayError


class Kind(IntEnum):
    """What a replica is asked to do; the value is the one on the wire."""

    PASS = 0
    EVAL = 1
    SNAPSHOT = 2
    DIGEST = 3


class Item(NamedTuple):
    """One unit of work. `part` is the number of a pass within its step, or of an evaluation's batch, else 0."""

    kind: Kind
    step: int
    part: int = 0

    def __str__(self) -> str:
        part = {Kind.PASS: f" {self.part}", Kind.EVAL: f" batch {self.part}"}.get(self.kind, "")
        return f"{self.kind.name.lower()}{part} of step {self.step}"


@dataclass(frozen=True, slots=True)
class DigestValue:
    """Digest of the weights at the item's step: the result of a digest and of a snapshot."""

    digest: int


Payload = PassResult | Evaluation | DigestValue


def replica_name(number: int, owner: str) -> str:
    """Return a name that tells the replica's owner, as in `r3@north`. So every message and handover tells it too."""
    return f"r{number}@{owner}".removesuffix("@")


def replica_owner(replica: str) -> str:
    """Return the owner in a replica's name."""
    return replica.partition("@")[2]


# Events


@dataclass(frozen=True, slots=True)
class ReplicaReady:
    """A replica passed the handshake, holds the weights at `step` and is idle.

    Attributes:
        replica: names the replica. No name is used twice.
        width: is the number of items it runs at the same time, one in each of its processes.
        nodes: are its machines.
        proven: says whether its digest has agreed with another's, under an earlier coordinator.
    """

    replica: str
    step: int
    width: int = 1
    nodes: tuple[str, ...] = ()
    proven: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaLost:
    """A replica died or cannot be reached any more."""

    replica: str
    reason: str


@dataclass(frozen=True, slots=True)
class Reply:
    """A replica ran `item`."""

    replica: str
    item: Item
    payload: Payload


@dataclass(frozen=True, slots=True)
class Failed:
    """Running `item` raised an error; the replica itself is fine.

    Attributes:
        reason: is what went wrong, for the user.
        advice: is what to do about it, if that is known.
        fatal: says whether the configuration is at fault, so every replica would fail alike.
        lacks_resources: says whether its machine is at fault, as with too little memory.
    """

    replica: str
    item: Item
    reason: str
    advice: str | None = None
    fatal: bool = False
    lacks_resources: bool = False

    @staticmethod
    def of(replica: str, item: Item, error: Exception) -> Failed:
        """Return the failure that an exception stands for."""
        if not isinstance(error, ZorayError):
            return Failed(replica, item, f"{type(error).__name__}: {error}")
        reason = f"{error.what.rstrip('.')} ({error.where})" if error.where else error.what
        return Failed(
            replica, item, reason, error.advice, isinstance(error, ConfigError), isinstance(error, ResourceError)
        )


@dataclass(frozen=True, slots=True)
class CommitDurable:
    """The commit of `step` is on disk (fsync returned)."""

    step: int


@dataclass(frozen=True, slots=True)
class Rewound:
    """The ledger was cut and now ends before `step`.

    Attributes:
        previous: is the hash of its last commit.
        skipped: counts the null commits in a row at its end.
        method_state: is the method's state in its last commit.
    """

    step: int
    previous: bytes
    skipped: int
    method_state: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed. Only a tick finds out what is late, so there must be several within a deadline."""


@dataclass(frozen=True, slots=True)
class StopRequested:
    """End the run at this step, without waiting for its passes. A second request ends it without final digests."""


@dataclass(frozen=True, slots=True)
class RemoveReplica:
    """Let a replica finish what it runs, then release it."""

    replica: str


@dataclass(frozen=True, slots=True, eq=False)
class Computed:
    """The function of a `Compute` has returned a value, or raised an error."""

    request: Compute
    value: object = None
    error: Exception | None = None


Event = (
    Reply
    | Tick
    | CommitDurable
    | ReplicaReady
    | ReplicaLost
    | Failed
    | StopRequested
    | RemoveReplica
    | Rewound
    | Computed
)


# Actions


@dataclass(frozen=True, slots=True)
class Assign:
    """Send `items` to `replica`, with the commits of steps `commits_from` up to the items' step."""

    replica: str
    items: tuple[Item, ...]
    commits_from: int


@dataclass(frozen=True, slots=True, eq=False)
class Compute:
    """Call `run` in a thread, and report the event that it returns. It makes earlier requests obsolete.

    Attributes:
        inputs: The results that the function reads.
        since: The time of the request.
    """

    function: Callable[[], object]
    inputs: tuple[object, ...]
    since: float

    def run(self) -> Computed:
        """Call the function. Its error is raised again in `transition`."""
        try:
            return Computed(self, self.function())
        except Exception as error:
            return Computed(self, error=error)


@dataclass(frozen=True, slots=True)
class AppendCommit:
    """Append to the ledger, fsync, then report `CommitDurable`. If that fails, the run ends."""

    commit: Commit


@dataclass(frozen=True, slots=True)
class Rewind:
    """Cut the ledger before `step`, then report `Rewound`. All replicas are released after it."""

    step: int


@dataclass(frozen=True, slots=True)
class Counters:
    """Faults since the run was started or resumed.

    Attributes:
        lost: counts the replicas that died.
        late: counts the items given to a second replica because the first took too long.
        overdue: counts the assignments without any reply.
        duplicates: counts the second replies to one item.
        stale: counts the replies that came after their step, or from a replica that had been released.
        failed: counts the items that raised an error.
        diverged: counts the replicas released because their weights were wrong.
        rewinds: counts the times that steps were computed again because of that, or because of wrong slopes.
        takeovers: counts the times that another coordinator took over.
        checks: counts the passes that were repeated to check them. These are no faults.
        wrong_slopes: counts the replicas released because their result differed from that of two others.
        undecided: counts the checks in which no two results agreed.
    """

    lost: int = 0
    late: int = 0
    overdue: int = 0
    duplicates: int = 0
    stale: int = 0
    failed: int = 0
    diverged: int = 0
    rewinds: int = 0
    takeovers: int = 0
    checks: int = 0
    wrong_slopes: int = 0
    undecided: int = 0


@dataclass(frozen=True, slots=True)
class StepRecord:
    """What happened in one step, in seconds of the coordinator's clock.

    Attributes:
        update: is the commit and how it came about, or None for the step after the last commit.
        evaluation: scores the weights at the step, if they were evaluated.
        digest: is the digest on which replicas agreed, if they were compared.
        replicas, processes: count those that are alive at the end of the step.
        opened: says when the step began; if there was an evaluation, when that was done.
        decided, durable: say when all results were in, and when the commit was on disk.
        probe_seconds, apply_seconds: are the sums over all passes.
        statistics: are those of each pass that has any.
        site_evaluations: has the part of `evaluation` of each site that took part in it.
        epsilons: The privacy budget that each pass reports as spent.
    """

    step: int
    update: StepUpdate | None
    learning_rate: float
    evaluation: Evaluation | None
    digest: int | None
    replicas: int
    processes: int
    opened: float
    decided: float
    durable: float
    probe_seconds: float
    apply_seconds: float
    counters: Counters
    statistics: tuple[tuple[float, ...], ...] = ()
    site_evaluations: dict[str, Evaluation] = field(default_factory=dict)
    epsilons: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Report:
    """A step is committed, or the final evaluation is done: log it and show it."""

    record: StepRecord


@dataclass(frozen=True, slots=True)
class Release:
    """End this replica's process. `fault`: it did something wrong, and was not just asked to leave."""

    replica: str
    reason: str
    fault: bool = False


@dataclass(frozen=True, slots=True)
class Avoid:
    """Start no more replicas on these machines: they have sent wrong slopes."""

    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Warn:
    """A message for the user."""

    text: str


@dataclass(frozen=True, slots=True)
class Finish:
    """The run is over at `step`; `digest` is that of the weights there, if known. See also `Failed`."""

    reason: Literal["done", "stopped", "numerics", "failed", "storage"]
    step: int
    text: str
    advice: str | None = None
    digest: int | None = None
    lacks_resources: bool = False


Action = Assign | AppendCommit | Rewind | Report | Release | Avoid | Warn | Finish | Compute
