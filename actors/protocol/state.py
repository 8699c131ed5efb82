"""The coordinator's state. It is plain data, which the next coordinator rebuilds from the ledger and the `handover`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import Enum
from operator import attrgetter
from typing import NamedTuple, cast

from actors.protocol.member import Member, Status
from actors.protocol.messages import Action, Compute, Computed, Counters, Event, Finish, Item, Payload
from actors.protocol.settings import Commits, Settings
from zoray.ledger.commits import Pace
from zoray.schema.plan import Extent
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.pacing.pace import Stride, progress_at
from zoray.step.records import Kind


class Phase(Enum):
    """What the coordinator waits for."""

    PROBING = "results of the step"
    COMMITTING = "the commit to be on disk"
    REWINDING = "the ledger to be cut"
    CLOSING = "final results and digests"
    FINISHED = "nothing"


@dataclass(frozen=True, slots=True)
class Result:
    """The first result of an item, and who gave it; the payload is None for a snapshot that failed."""

    replica: str
    payload: Payload | None


class Guess(NamedTuple):
    """A future step, in a run with a delay.

    Attributes:
        settings, extent: The settings for its predicted size, and the extent that requests carry.
        passes: Number of passes that `grow: replicas` has chosen for it.
    """

    settings: Settings
    extent: Extent | None
    passes: int = 1


class Sizing(NamedTuple):
    """The number of passes that `grow: replicas` has last chosen for an owner, and what it has chosen them for."""

    passes: int
    fleet: tuple[int, ...]


class Unchecked(NamedTuple):
    """A replica's unchecked work: the first step that it contributed to since its last good check, and its devices."""

    since: int
    nodes: tuple[str, ...]


class Deferred(NamedTuple):
    """The vote of a slow replica, which no step waits for.

    Attributes:
        item, extent, committer: The pass that it repeats, and what that step has had.
        first, own: The result of the pass's author, and its own once that has arrived.
    """

    item: Item
    extent: Extent | None
    committer: Commits
    first: Result
    own: Result | None = None


class Dispute(NamedTuple):
    """A pass on which replicas have disagreed without a majority, their devices, and one device's good checks since."""

    item: Item
    devices: tuple[str, ...]
    good_checks: int = 0
    is_slight: bool = False


@dataclass(slots=True)
class State:
    """Everything the coordinator knows. `transition` never changes the state it is given.

    Attributes:
        step, started: Step in progress, and this coordinator's first step.
        previous, method_state: Hash and `method_state` of the last commit.
        skipped: Number of steps in a row that changed no weight, because no loss was finite.
        opened, decided: Time when the step began or its evaluation was done, and time when all results were in.
        update: Commit that is being written.
        work, results: All items of the step, and the results of those that are done.
        queue, plan: Items of `work` and of `ahead` that have not been sent, and each replica's share of them.
        plan_holds_until: Time before which a tick would make the same plan, unless another event comes.
        unreviewed: Number of events since the last review (`state_machine`).
        failures: For each item, the replicas on which it has raised an error.
        members, idle: Replicas that hold the run's weights, and an ordered set of those that wait for work.
        readers: With `keeps_batches`, the replica that has cached each batch, by the item's kind and part.
        durations, owner_durations: Recent durations of each kind of item, over all replicas and for each owner. One
            site may be much slower than the others.
        scatter: Recent differences between the logarithms of two successive pass times of one replica.
        contributions: For each recent step, the number of each replica's passes in its commit.
        comparing, comparing_all: Whether this step compares the digests of new replicas, and those of all replicas.
        digests: Digest of each replica that has sent one for this step.
        late_digests: Each replica's digest for each recent step, so that one which arrives late can still be compared.
        uncompared: Steps of `late_digests` that have got a digest since the last review.
        agreed: This step's digest, once two replicas agree on it or the only replica has sent it.
        unproven: For each replica, the first step that it contributed to since its digest last agreed with another's.
            If its weights turn out to be wrong, the run rewinds to that step.
        earlier_work: For each guest, the first unproven step that it contributed to under an earlier coordinator.
        compared: Time when the digests of all replicas were last compared.
        replay_seconds: Time that a new replica would need to apply the commits since the last snapshot.
        disagreements: Number of digest mismatches since two replicas last agreed.
        expected: Replicas of the previous coordinator that this one has yet to adopt.
        secret: Seed that decides which passes are checked. No replica knows it.
        machines, devices: Nodes and devices of each live replica, and of each replica that was lost in this step.
        distrusted: Nodes from which a wrong result has come. New replicas there are checked early.
        furthest, setbacks: The step from which the run went back, and the rewinds since then to a step before it.
        too_small: For each item of this step, the kinds of replicas that have lacked the memory for it.
        unchecked: Unchecked work of each replica, including replicas that have ended.
        rounds_unchecked: Number of rounds of passes since the last check.
        spare_checks: Number of checks that were made early, beyond `check_share`. Later checks are spaced out for them.
        checked: Whether it has been decided if this step gets a check.
        due: Replicas that must be checked in this step, and have no partner for that yet.
        votes, asked: For each pass that is being checked, its results so far, and the replicas asked to repeat it.
        repeating: Pass that each replica is repeating for a check.
        cleared: Replicas that this step's check has found right so far. That counts once all its votes are settled.
        convictions: Number of times in a row that wrong slopes came from a machine that the run cannot avoid.
        away, said: For each absent site, the time since which it is away, and the last warning about it.
        left_out: Items that are left out of the step, because their sites are away.
        computing, computed: The step's latest `Compute` request, and its outcome once that is known.
        postponed: Events that wait until the ledger is written, because they could end the run or rewind it.
        pace, stride: Pace in the last commit, and the size of the step in progress.
        unsized_settings: The run's settings at its initial batch size. `settings` are those of the step in progress.
        workers: For each owner, the number of processes that `grow: replicas` sizes the batch for.
        first_timeout: Largest `RoundTrip.first_timeout` of any replica so far. The speeds of guests differ widely.
        doubted: Guests' replicas that contributed to this step when it came out non-finite. The lead's own replicas
            repeat their passes.
        commit_size: Bytes of the largest commit that this coordinator has written, or 1 before the first.
        reached: After a resume or a rewind, the largest size among the ledger's last steps, and otherwise 0. See
            `Pacing.stride`.
        floor: Step up to which the ledger is compacted. No rewind goes below it.
        sizings, losses: Each owner's latest `Sizing`, and the times of the last passes that were lost.
        guesses, ahead, early: With a delay: the predicted sizes of the next steps, their passes that may run already,
            and the results of those passes.
        lingering: Replicas that have left `members`, but stay alive because reducers may still fetch their gradients.
        silent_machines: Machines that do not answer, each with the time at which that was noticed.
        has_lost_pass: Whether a replica has become a suspect while it ran a pass of this step.
        fresh: Replicas that have joined since an item of this step has failed.
        cannot_save: Replicas whose last snapshot has failed.
        nonfinite: For each pass of this step that was not finite, the replica that ran it first.
        nonfinite_at: Last step in which a second replica has confirmed such a pass, if there is one.
        platforms: `ReplicaReady.platform` of the replicas in `machines`.
        unrepeatable: Platforms whose replicas have turned out not to repeat each other's bits.
        bits_differed_at: Number of checks when a replica was last convicted by its bits alone, if one was.
        owing: Replicas whose work this step's check should cover, and has not covered yet.
        missed_check: Replicas that the check of the last step has not covered, for lack of a second result.
        lagging, deferred: Slow replicas that are due for a check, and the votes that they have been asked for.
        contested: For each pass whose results differ without a verdict, its voters.
        slight: For those of them in which only the bits of like replicas differ, the platforms of these.
        disputes: The last dispute of each device that has had one recently.
        self_checked: For each device, the first step whose checks have had no witness on another device.
        starting: Owners of which a replica is starting.
    """

    settings: Settings
    step: int
    previous: bytes
    skipped: int = 0
    method_state: tuple[float, ...] = ()
    started: int = 0
    phase: Phase = Phase.PROBING
    stopping: bool = False
    opened: float = 0.0
    decided: float = 0.0
    update: StepUpdate | None = None
    work: frozenset[Item] = frozenset()
    queue: tuple[Item, ...] = ()
    comparing: bool = False
    comparing_all: bool = False
    agreed: int | None = None
    compared: float = 0.0
    replay_seconds: float = 0.0
    disagreements: int = 0
    counters: Counters = field(default_factory=Counters)
    results: dict[Item, Result] = field(default_factory=dict)
    failures: dict[Item, tuple[str, ...]] = field(default_factory=dict)
    members: dict[str, Member] = field(default_factory=dict)
    readers: dict[tuple[Kind, int], str] = field(default_factory=dict)
    idle: dict[str, None] = field(default_factory=dict)
    durations: dict[Kind, tuple[float, ...]] = field(default_factory=dict)
    digests: dict[str, int] = field(default_factory=dict)
    late_digests: dict[int, dict[str, int]] = field(default_factory=dict)
    unproven: dict[str, int] = field(default_factory=dict)
    earlier_work: Mapping[str, int] = field(default_factory=dict)
    expected: frozenset[str] = frozenset()
    secret: str = field(default="", repr=False)
    machines: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    unchecked: dict[str, Unchecked] = field(default_factory=dict)
    rounds_unchecked: int = 0
    checked: bool = False
    due: frozenset[str] = frozenset()
    votes: dict[Item, tuple[Result, ...]] = field(default_factory=dict)
    asked: dict[Item, tuple[str, ...]] = field(default_factory=dict)
    repeating: dict[str, Item] = field(default_factory=dict)
    convictions: int = 0
    owner_durations: dict[str, dict[Kind, tuple[float, ...]]] = field(default_factory=dict)
    away: dict[str, float] = field(default_factory=dict)
    said: dict[str, str] = field(default_factory=dict)
    left_out: frozenset[Item] = frozenset()
    computing: Compute | None = None
    computed: Computed | None = None
    postponed: tuple[Event, ...] = ()
    pace: Pace | None = None
    stride: Stride = field(default_factory=Stride)
    unsized_settings: Settings | None = None
    workers: Mapping[str, int] = field(default_factory=dict)
    first_timeout: float = 0.0
    doubted: frozenset[str] = frozenset()
    commit_size: int = 1
    reached: int = 0
    floor: int = 0
    sizings: dict[str, Sizing] = field(default_factory=dict)
    losses: tuple[float, ...] = ()
    guesses: dict[int, Guess] = field(default_factory=dict)
    ahead: frozenset[Item] = frozenset()
    early: dict[Item, Result] = field(default_factory=dict)
    lingering: frozenset[str] = frozenset()
    silent_machines: Mapping[str, float] = field(default_factory=dict)
    has_lost_pass: bool = False
    spare_checks: float = 0.0
    fresh: frozenset[str] = frozenset()
    cannot_save: frozenset[str] = frozenset()
    nonfinite: dict[Item, str] = field(default_factory=dict)
    nonfinite_at: int | None = None
    platforms: Mapping[str, str] = field(default_factory=dict)
    unrepeatable: frozenset[str] = frozenset()
    bits_differed_at: int | None = None
    owing: frozenset[str] = frozenset()
    missed_check: frozenset[str] = frozenset()
    cleared: frozenset[str] = frozenset()
    uncompared: frozenset[int] = frozenset()
    plan: dict[str, tuple[Item, ...]] = field(default_factory=dict)
    plan_holds_until: float = -math.inf
    unreviewed: int = 0
    scatter: tuple[float, ...] = ()
    contributions: tuple[Mapping[str, int], ...] = ()
    devices: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    distrusted: frozenset[str] = frozenset()
    furthest: int = 0
    setbacks: int = 0
    too_small: dict[Item, frozenset[str]] = field(default_factory=dict)
    lagging: frozenset[str] = frozenset()
    deferred: dict[str, Deferred] = field(default_factory=dict)
    contested: dict[Item, tuple[str, ...]] = field(default_factory=dict)
    slight: dict[Item, frozenset[str]] = field(default_factory=dict)
    disputes: dict[str, Dispute] = field(default_factory=dict)
    self_checked: dict[str, int] = field(default_factory=dict)
    starting: frozenset[str] = frozenset()

    def devices_of(self, name: str) -> tuple[str, ...]:
        """Return a replica's GPUs, or else its machines."""
        return self.devices.get(name) or self.machines.get(name, ())

    def is_disputed(self, name: str) -> bool:
        """Return whether one of a replica's devices has had a dispute recently."""
        return not self.disputes.keys().isdisjoint(self.devices_of(name))

    def status(self, name: str) -> Status:
        """Return a replica's status."""
        member = self.members.get(name)
        return Status.GONE if member is None else member.status

    @property
    def present(self) -> Mapping[str, Member]:
        """Return the members whose status `is_present`. Ask once, and not in a loop."""
        if not self.silent_machines:
            return self.members
        return {name: member for name, member in self.members.items() if not member.is_silent}

    @property
    def run_settings(self) -> Settings:
        """Return the run's settings at its initial batch size, whatever the size of the step in progress."""
        return self.unsized_settings or self.settings

    @property
    def progress(self) -> float:
        """Return the run's progress, counted in steps at the initial batch size."""
        return progress_at(self.step, self.pace)

    @property
    def is_complete(self) -> bool:
        """Return whether the run needs no more step."""
        return self.progress >= self.settings.max_steps

    @property
    def may_be_last(self) -> bool:
        """Return whether the step in progress can complete the run."""
        _, passes = self.progress_of(Kind.PASS)  # a step's progress depends on its number of passes
        return self.stride.furthest(max(1, passes)) >= self.settings.max_steps

    @property
    def has_final_check(self) -> bool:
        """Return whether this job may have no check after that of the step in progress."""
        return self.stopping or self.may_be_last

    @property
    def disputed_digests(self) -> dict[str, int]:
        """Return this step's digests if they differ, and otherwise none."""
        return self.digests if len(set(self.digests.values())) > 1 else {}

    @property
    def extent(self) -> Extent | None:
        """Return the extent that requests of this step carry, or None while the batch size has never changed."""
        return self.stride.sent_extent

    @property
    def is_writing(self) -> bool:
        """Return whether a commit or a rewind is being written. Meanwhile, the ledger may not end at `step`."""
        return self.phase in (Phase.COMMITTING, Phase.REWINDING)

    @property
    def takes_results(self) -> bool:
        """Return whether items of the step are assigned, and their results count."""
        return self.phase in (Phase.PROBING, Phase.CLOSING)

    def settings_of(self, item: Item) -> Settings:
        """Return the settings of an item's step, which is the one in progress or ahead of it."""
        return self.guesses[item.step].settings if item.step in self.guesses else self.settings

    def extent_of(self, item: Item) -> Extent | None:
        """Return the extent of an item's step, which is the one in progress or ahead of it."""
        return self.guesses[item.step].extent if item.step in self.guesses else self.extent

    def durations_of(self, owner: str) -> dict[Kind, tuple[float, ...]]:
        """Return the recent times of each kind of item on an owner's replicas."""
        return self.owner_durations.get(owner, {})

    def end(self, finish: Finish, actions: list[Action]) -> None:
        self.phase = Phase.FINISHED
        actions.append(finish)

    def compute[T](
        self, inputs: Iterable[object], function: Callable[[], T], now: float, actions: list[Action]
    ) -> T | None:
        """Return `function()`, or None while a thread is still computing it. An error of the function is raised here.

        Summing a step's results takes seconds with a large adapter, and must not block the coordinator's loop. So the
        first call only adds a `Compute` action. After the `Computed` event, a call with the same inputs returns the
        value. The step stays open meanwhile: a stop, a rewind or a discarded result only makes the computation
        obsolete.

        Args:
            inputs: The objects on which the value depends, compared by identity. Other ones start a new computation.
            function: Pure function that does not read the state, because it may run in another thread.
        """
        if not self.settings.offloads:
            return function()
        inputs = tuple(inputs)
        if self.computing is None or [*map(id, self.computing.inputs)] != [*map(id, inputs)]:
            self.computing = Compute(function, inputs, now)
            self.computed = None
            actions.append(self.computing)
        if self.computed is None:
            return None
        if self.computed.error is not None:
            raise self.computed.error
        return cast(T, self.computed.value)

    def copy(self) -> State:
        """Return a state that can be changed without changing this one. Fields of type `Mapping` are shared."""
        # `dataclasses.replace` takes five times as long, and every event needs a copy.
        values = list(_values_of(self))
        for index in _DICTS:
            values[index] = values[index].copy()
        return State(*values)

    def count(self, name: str, number: int = 1) -> None:
        """Add to a fault counter."""
        self.counters = replace(self.counters, **{name: getattr(self.counters, name) + number})

    @property
    def missing(self) -> int:
        """Return the number of results that the step still waits for. Only the end of a run waits for a snapshot."""
        snapshot = Item(Kind.SNAPSHOT, self.step)
        optional = self.phase is not Phase.CLOSING and snapshot in self.work and snapshot not in self.results
        if optional and (self.settings.delay or self.cannot_save):  # the passes may all be done before it has begun
            optional = snapshot not in self.queue
        return len(self.work) - len(self.results) - int(optional)

    def progress_of(self, kind: Kind) -> tuple[int, int]:
        """Return how many of this step's items of a kind are done, and how many there are."""
        return sum(item.kind is kind for item in self.results), sum(item.kind is kind for item in self.work)


_values_of = attrgetter(*(attribute.name for attribute in fields(State)))
_DICTS = [index for index, attribute in enumerate(fields(State)) if str(attribute.type).startswith("dict[")]
