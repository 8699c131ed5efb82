"""The inputs and outputs of the state machine: work items, their results, events and actions.

An item's result depends only on the commits before its step, or with a delay on fewer commits (`Item.needed_step`). So
any replica may run it, and running it twice or late does no harm.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from actors.membership.machine_record import Avoid
from zoray.errors import ConfigError, ResourceError, ZorayError
from zoray.ledger.commits import Commit, Pace
from zoray.ledger.evaluation import Evaluation
from zoray.schema.batch_schedule import Grow
from zoray.schema.plan import Extent
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.pacing.pace import Pacing
from zoray.step.records import Kind, PassResult


class Item(NamedTuple):
    """One unit of work. For example, `Item(Kind.PASS, 7, 2)` is pass 2 of the step that follows 7 committed ones.

    Attributes:
        part: Number of the pass within its step, or of the eval batch. It is 0 for other items, except for the digests
            that are marked `assign.AT_STOP` or `assign.CATCH_UP`.
    """

    kind: Kind
    step: int
    part: int = 0

    def needed_step(self, delay: int) -> int:
        """Return the step that a replica must have reached to run the item, in a run with this delay."""
        return max(0, self.step - delay) if self.kind is Kind.PASS else self.step

    def __str__(self) -> str:
        part = {Kind.PASS: f" {self.part}", Kind.EVAL: f" batch {self.part}"}.get(self.kind, "")
        # Output counts steps from 1. A pass leads to the next step's weights, and other items read those of their own.
        return f"{self.kind.name.lower()}{part} of step {self.step + (self.kind is Kind.PASS)}"


@dataclass(frozen=True, slots=True)
class DigestValue:
    """Digest of the weights at the item's step: the result of a digest and of a snapshot."""

    digest: int


Payload = PassResult | Evaluation | DigestValue


# Events


@dataclass(frozen=True, slots=True)
class ReplicaReady:
    """A replica has passed the handshake, holds the weights at `step`, and is idle. No two replicas share a name.

    Attributes:
        width, stages: As in `Member`. Their product is the number of its processes.
        nodes: Id of each process's machine.
        proven: Whether its digest has agreed with another replica's under an earlier coordinator.
        swept: The kinds of items that it can run in sweeps: several rounds with one transfer of the weights.
        platform: What its results' bits depend on. Replicas of one platform repeat each other, unless it is empty.
        devices: Names of its GPUs, or else of its machines (`roster`). Default: `nodes`.
        is_on_trial: Whether the last replica on one of them was stuck.
    """

    replica: str
    step: int
    width: int = 1
    nodes: tuple[str, ...] = ()
    proven: bool = False
    swept: tuple[int, ...] = ()
    platform: str = ""
    stages: int = 1
    devices: tuple[str, ...] = ()
    is_on_trial: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaLost:
    """A replica died or cannot be reached any more."""

    replica: str
    reason: str


@dataclass(frozen=True, slots=True)
class MachinesSilent:
    """The set of silent machines has changed. `since` has all of them, each with the time when that was noticed."""

    since: Mapping[str, float]


@dataclass(frozen=True, slots=True)
class ReplicaStuck:
    """A replica makes no progress with its request, or makes some again."""

    replica: str
    is_stuck: bool = True


@dataclass(frozen=True, slots=True)
class ReplicasStarting:
    """The set of owners that have a replica which is starting has changed."""

    owners: frozenset[str]


@dataclass(frozen=True, slots=True)
class Reply:
    """A replica has run `item`.

    Attributes:
        extent: The extent that the request had. With a delay, a pass may be requested again with another batch size.
    """

    replica: str
    item: Item
    payload: Payload
    extent: Extent | None = None


@dataclass(frozen=True, slots=True)
class Failed:
    """Running `item` raised an error. The replica is still alive.

    Attributes:
        reason, advice: What went wrong, for the user, and what to do about it if that is known.
        fatal: Whether the configuration is at fault, so that every replica would fail alike.
        lacks_resources: Whether the replica's machine is at fault, as with too little memory.
        hosts: Names of the replica's machines, if the run is on a cluster.
        has_other_machine: Whether the item could run elsewhere: another device has a replica, or room for one.
    """

    replica: str
    item: Item
    reason: str
    advice: str | None = None
    fatal: bool = False
    lacks_resources: bool = False
    hosts: str = ""
    has_other_machine: bool = False

    @staticmethod
    def of(replica: str, item: Item, error: Exception) -> Failed:
        """Return the failure that an exception stands for."""
        if not isinstance(error, ZorayError):
            return Failed(replica, item, f"{type(error).__name__}: {error}")
        reason = f"{error.what.rstrip('.')} ({error.where})" if error.where else error.what
        fatal = isinstance(error, ConfigError)
        return Failed(replica, item, reason, error.advice, fatal, lacks_resources=isinstance(error, ResourceError))


@dataclass(frozen=True, slots=True)
class CommitDurable:
    """The commit of `step` is on disk (fsync returned)."""

    step: int


@dataclass(frozen=True, slots=True)
class Rewound:
    """The ledger was cut and now ends before `step`. The fields are the new values of those in `State`."""

    step: int
    previous: bytes
    skipped: int
    method_state: tuple[float, ...] = ()
    pace: Pace | None = None
    reached: int = 0


@dataclass(frozen=True, slots=True)
class Compacted:
    """The ledger has dropped the commits before `step`."""

    step: int


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed. Stragglers are looked for at each tick, so ticks must be much more frequent than timeouts."""


@dataclass(frozen=True, slots=True)
class StopRequested:
    """End the run at this step, after a check. A second request ends it without that, and without final digests."""


@dataclass(frozen=True, slots=True)
class RemoveReplica:
    """Let a replica finish what it runs, then release it."""

    replica: str


@dataclass(frozen=True, slots=True)
class WorkersCounted:
    """The number of working processes of each owner has changed. `grow: replicas` uses it from the next step on."""

    workers: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class GrowthRequested:
    """`zoray scale` has changed `grow`, from the next step on. With None, the batch returns to the run file's size."""

    grow: Grow | None


@dataclass(frozen=True, slots=True)
class NoiseMeasured:
    """The noise scale of the recent steps gives another `Pacing.useful_size`, from the next step on."""

    useful_size: int


@dataclass(frozen=True, slots=True, eq=False)
class Computed:
    """The function of a `Compute` has returned a value, or raised an error."""

    request: Compute
    value: object = None
    error: Exception | None = None


ReplicaEvent = ReplicaReady | ReplicaLost | Reply | Failed | MachinesSilent | ReplicaStuck | ReplicasStarting
SizeEvent = WorkersCounted | GrowthRequested | NoiseMeasured
LedgerEvent = CommitDurable | Rewound | Compacted
Event = ReplicaEvent | SizeEvent | LedgerEvent | Tick | Computed | StopRequested | RemoveReplica


# Actions


@dataclass(frozen=True, slots=True)
class Assign:
    """Send `items` to `replica`, along with the commits that it lacks: those of `range(commits_from, reaches)`.

    A replica that sweeps, or that has a long round trip, may get more items than it has processes.

    Attributes:
        extent: Size and data position of the items' step, or None while the batch size has never changed.
        short_by: The items' step minus `reaches`. It is 0 without a delay, and never more than the delay.
    """

    replica: str
    items: tuple[Item, ...]
    commits_from: int
    extent: Extent | None = None
    short_by: int = 0

    @property
    def reaches(self) -> int:
        """Return the step to which the commits bring the replica."""
        return self.items[0].step - self.short_by


@dataclass(frozen=True, slots=True, eq=False)
class Compute:
    """Call `run` in a thread, and report the `Computed` event that it returns. Earlier such requests become obsolete.

    Attributes:
        function: Slow arithmetic, such as summing a step's gradients.
        inputs: The results that the function reads.
        since: Time of the request.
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
    """Cut the ledger before `step`, then report `Rewound`. All replicas are released or go back after it."""

    step: int


@dataclass(frozen=True, slots=True)
class Counters:
    """Numbers of faults since the run was started or resumed.

    Attributes:
        lost: Replicas that died.
        late: Items given to a second replica because the first took too long.
        overdue: Times that a replica was stuck in its work.
        duplicates: Second replies to one item.
        stale: Replies that came after their step, or from a replica that had been released.
        failed: Items that raised an error.
        diverged: Replicas released because their weights were wrong.
        rewinds: Rollbacks because of wrong weights or wrong slopes.
        takeovers: Times that another coordinator took over.
        checks: Passes that were repeated to check them. These are no faults.
        wrong_slopes: Replicas released because their result differed from that of two others.
        undecided: Checks in which results differed, and no two machines agreed.
        steps_redone: Steps that those rewinds have removed from the ledger.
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
    steps_redone: int = 0


@dataclass(frozen=True, slots=True)
class StepRecord:
    """What happened in one step. Times are seconds of the coordinator's clock.

    Attributes:
        update: The commit and its metrics. It is None in a run's last record, which is of the final weights.
        evaluation, site_evaluations: Evaluation of the weights at this step, if any, and each site's part of it.
        digest: Digest on which the replicas agreed, if they were compared.
        replicas, processes: Numbers of the members and of their processes at the end of the step.
        opened: Time when the step began, or when its evaluation was done.
        decided, durable: Time when all results were in, and time when the commit was on disk.
        probe_seconds, apply_seconds: Time spent running passes, and applying commits, summed over all passes.
        statistics, epsilons: `PassResult.statistics` and `PassResult.epsilon` of each pass that has them.
        passes: Number of passes of each owner that took part.
        guest_passes: Number of passes that each guest has contributed.
        has_snapshot, is_saved: Whether a snapshot of the step was asked for, and whether `save_steps` keeps it.
        pass_seconds: The replica and the time of each pass.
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
    passes: dict[str, int] = field(default_factory=dict)
    pacing: Pacing | None = None
    guest_passes: dict[str, int] = field(default_factory=dict)
    has_snapshot: bool = False
    is_saved: bool = False
    pass_seconds: tuple[tuple[str, float], ...] = ()


@dataclass(frozen=True, slots=True)
class Report:
    """A step is committed, or the final evaluation is done: log it and show it."""

    record: StepRecord


@dataclass(frozen=True, slots=True)
class Release:
    """Take a replica out of the run, and end its processes.

    Attributes:
        fault: Whether it did something wrong, and was not merely asked to leave.
        is_proven: Whether other replicas have shown its numbers to be wrong.
        may_return: Whether it may instead keep its base model, go back to a snapshot, and join again.
    """

    replica: str
    reason: str
    fault: bool = False
    is_proven: bool = False
    may_return: bool = False


@dataclass(frozen=True, slots=True)
class Warn:
    """A message for the user."""

    text: str


@dataclass(frozen=True, slots=True)
class Finish:
    """The run is over at `step`.

    Attributes:
        text, advice: What happened, for the user, and what to do about it.
        digest: Digest of the final weights, if it is known.
        lacks_resources: Whether a machine is at fault, as with too little memory.
        lacks_rewards: Whether the run ends because no completion got a reward.
    """

    reason: Literal["done", "stopped", "numerics", "failed", "storage"]
    step: int
    text: str
    advice: str | None = None
    digest: int | None = None
    lacks_resources: bool = False
    lacks_rewards: bool = False


Action = Assign | AppendCommit | Rewind | Report | Release | Avoid | Warn | Finish | Compute
