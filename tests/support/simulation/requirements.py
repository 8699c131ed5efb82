"""What every schedule must show: a right ledger or a warning, progress, no needless repeated work, and throughput."""

from __future__ import annotations

import re
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from actors.membership.names import replica_owner
from actors.membership.roster import machine_of
from actors.protocol import messages as m
from actors.protocol.state import State
from actors.transport.link import Link
from tests.support.simulation.clock import NEVER
from tests.support.simulation.model import digest
from zoray.schema.plan import Extent
from zoray.step.records import Kind

if TYPE_CHECKING:
    from tests.support.simulation.replica import Replica
    from tests.support.simulation.simulator import Simulation

RECOVERY = 300.0
"""Seconds for Ray to drop a machine, for the autoscaler to bring another, and for a user to resume."""

LEAST_THROUGHPUT = 0.8
"""Share of the possible throughput that a run must reach once faults have ceased."""

_MEASURED_STEPS = 30
_WARNS_OF_RESULT = re.compile(r"cannot be computed again")
_HANDSHAKE_MESSAGES = 24
_MOST_CHECKS = 5


class InvariantError(AssertionError):
    """The schedule has shown a bug."""


class RightResult:
    """The ledger and the weights are those of the undisturbed run, or the run has warned that they may not be.

    Checks are samples, and need a witness. Wrong numbers that docs/faults.md calls beyond their reach are counted as
    "undetectable": checks are off, no honest replica on another machine is there, or the faulty one has ended
    before it was found.
    """

    def __init__(self, world: Simulation) -> None:
        self.world = world
        self.convicted: set[Replica] = set()
        self._culprits: dict[int, list[Replica]] = {}
        self._at_last_commit: list[Replica] = []
        self._at_end: list[Replica] = []

    def note_commit(self, state: State) -> None:
        authors = ((item, self.world.named[result.replica]) for item, result in state.results.items())
        self._culprits[state.step] = [replica for item, replica in authors if item in replica.spoiled]
        self._at_last_commit = self._alive(state)

    def note_end(self, state: State) -> None:
        self._at_end = self._alive(state)

    def check(self, finish: m.Finish) -> None:
        world = self.world
        has_right_ledger = world.disk.durable == world.expected.ledger
        if has_right_ledger and (finish.reason != "done" or finish.digest == digest(world.expected.weights[-1])):
            return
        difference = f"the {'digest' if has_right_ledger else 'ledger'} differs from that of the undisturbed run"
        culprits = [(step, replica) for step in range(finish.step) for replica in self._culprits[step]]
        culprits += [(finish.step, replica) for replica in self._at_end if replica.is_corrupt]
        if world.is_exact or not culprits:
            world.fail(difference)
        for step, replica in culprits:
            what = f"{difference}: {replica.name} has spoiled step {step}, and no warning says so"
            if self._has_warned(step, replica):
                world.happened["wrong results with a warning"] += 1
            elif not self._is_detectable(replica, finish):
                world.happened["undetectable wrong results"] += 1
            else:
                world.fail(what)

    def _alive(self, state: State) -> list[Replica]:
        return [self.world.named[name] for name in state.members]

    def _has_warned(self, step: int, replica: Replica) -> bool:
        of_nan = (f"step {step + 1} leaves out", f"step {step + 1} is skipped") if replica.gives_nan else ()
        if any("last check" in text and (replica.name in text or "more" in text) for _, text in self.world.warnings):
            return True
        return any(text.startswith(of_nan) or _WARNS_OF_RESULT.search(text) for _, text in self.world.warnings)

    def _is_detectable(self, replica: Replica, finish: m.Finish) -> bool:
        if replica in self.convicted:
            return True
        if finish.reason != "done":
            return False
        if replica.is_corrupt:
            return replica in self._at_end and not all(other.is_corrupt for other in self._at_end)
        if not replica.gives_nan and replica.lies_from == NEVER:  # its wrong weights were replaced in a rewind
            return False
        witnesses = [
            other
            for other in self._at_last_commit
            if replica_owner(other.name) == replica_owner(replica.name)
            and set(other.nodes).isdisjoint(replica.nodes)
            and not other.spoiled
        ]
        return bool(self.world.problem.settings.check_share and witnesses) and replica in self._at_end


class Progress:
    """After the last commit and the end of the last fault, the next commit or the run's end comes within `bound`.

    A machine's defect is a fault only when it begins. It stays, and the run has to get past it.
    """

    def __init__(self, world: Simulation) -> None:
        self.world = world
        self.since = 0.0
        self.longest_item = 0.0
        self._excused: set[Replica] = set()

    def bound(self) -> float:
        """Return `RECOVERY`, plus twice the time in which the slowest replica starts and makes a step on its own."""
        world = self.world
        faults = world.faults
        message = faults.delay + faults.storing + faults.round_trip * bool(faults.guests)
        start = faults.longest_start + _HANDSHAKE_MESSAGES * message
        items = world.work.step_size + world.problem.settings.eval_batches + 1
        items += _MOST_CHECKS * bool(world.problem.settings.check_share)
        return RECOVERY + 2 * (start + items * (self.longest_item + 2 * message) + _MOST_CHECKS * faults.computing)

    def restart(self, lasting: float = 0.0) -> None:
        self.since = max(self.since, self.world.now + lasting)

    def note_end(self, replica: Replica) -> None:
        """Count a hang as over when its replica is ended."""
        if replica.is_hung and not replica.dead:
            self.restart()

    def watch(self) -> None:
        world = self.world
        if world.now >= self.since + self.bound():
            self._explain(f"no progress: step {world.acknowledged} is not committed within {self.bound():.0f} s")
        world.at(self.since + self.bound(), self.watch)

    def _explain(self, what: str) -> None:
        world = self.world
        if not (world.cluster.workers or world.faults.max_machines or world.faults.guests):
            self.restart()  # there is no machine to be had
        elif hung := [replica for replica in world.alive() if replica.is_hung and replica not in self._excused]:
            self._excused.add(hung[0])
            self.restart(self._stall_limit())
        else:
            world.fail(what)

    def _stall_limit(self) -> float:
        """Return the run's own limit, doubled for each replica that has been ended as stuck."""
        ended = sum("it was stuck" in text for _, text in self.world.warnings)
        return self.world.coordinator.coordinator.fleet.stalls.limit * 2 ** min(ended, 5)

    def remove_bad_machines(self) -> bool:
        """Do what a user must do if work has failed on several machines, or on all. Return whether it has."""
        world = self.world
        lying = set(map(machine_of, world.liars))
        usable = [one for one in world.cluster.workers if not one.is_draining and one.name not in lying]
        bad = [one for one in world.cluster.workers if one.defect or one.gpu_defects]
        room = Counter()
        for one in usable:
            room[one.site] += (one.slots - len(one.gpu_defects)) * (not one.defect)
        has_room = all(room[one.site] >= world.faults.shards for one in bad)
        if len(world.failed_on) < 2 and has_room:
            return False
        world.happened["runs ended by work that fails on several machines, or on the only one"] += 1
        for machine in bad:
            world.cluster.drop(machine)
        return True


class Work:
    """Replicas compute the passes of the commits and of the checks, and beyond those at most:

    - for each fault, and each guest whose speed must be measured, the passes of the steps that can be in progress
    - the passes of a sweep that was planned while other replicas were starting, which then help with it
    - for each request that takes over 1.5 times as long for a pass as the fastest has, its passes twice more
    - the passes with which idle replicas are timed: three for each, and one in every eighth step

    Attributes:
        step_size: Number of passes in the largest step so far.
    """

    def __init__(self, world: Simulation) -> None:
        self.world = world
        self.computed = 0
        self.needed = 0
        self.faults = 0
        self.trials = 0
        self.step_size = len(world.problem.settings.committer.passes)
        self._requests: list[tuple[float, int]] = []  # seconds a round, and passes
        self._open: Counter[tuple[Link, m.Item, Extent | None]] = Counter()

    def computes(self, items: set[m.Item]) -> None:
        self.computed += sum(item.kind is Kind.PASS for item in items)

    def counting_trials(self, give_trials: Callable[..., None]) -> Callable[..., None]:
        def count(*arguments) -> None:
            actions = arguments[-1]
            before = len(actions)
            give_trials(*arguments)
            self.trials += len(actions) - before

        return count

    @contextmanager
    def request(self, link: Link, items: Sequence[m.Item], extent: Extent | None) -> Iterator[None]:
        """Time a request from the coordinator's side."""
        passes = [(link, item, extent) for item in items if item.kind is Kind.PASS]
        is_resent = any(self._open[key] for key in passes)
        state = link.process.state
        if is_resent and link.name not in state.repeating:
            self.world.fail(f"passes are repeated on {link.name}, which still has the {items[0]}")
        self.step_size = max([self.step_size, *(item.part + 1 for _, item, _ in passes)])
        if len(passes) > len(link.nodes) and len(link.process.members.everyone) > len(state.members):
            self.needed += len(passes)
        self._open.update(passes)
        began = self.world.now
        seconds = NEVER
        try:
            yield
            seconds = (self.world.now - began) / len(link.deal(items)[0])
        finally:
            self._open.subtract(passes)
            if passes:
                self._requests.append((seconds, len(passes)))

    def check(self) -> None:
        settings = self.world.problem.settings
        fastest, _ = min(self._requests, default=(0.0, 0))
        slow = sum(passes for seconds, passes in self._requests if seconds > 1.5 * fastest)
        allowed = self.faults * self.step_size * (1 + settings.delay) + 2 * slow
        allowed += min(self.trials, self.world.faults.replicas * (3 + len(self.world.times) // 8))
        repeated = self.computed - self.needed
        if repeated > allowed:
            self.world.fail(f"{repeated} passes are repeated, and the faults explain {allowed}")


class _Commit(NamedTuple):
    at: float
    passes: int
    replicas: frozenset[Replica]


class Throughput:
    """From `RECOVERY` after the last fault on, the commits that stay have `LEAST_THROUGHPUT` of the possible passes.

    That is the sum of the speeds of the replicas that are there all that time. A fixed batch allows less: a step takes
    as long as the best division of its passes, and with a delay that many more steps overlap.

    Attributes:
        is_required: Whether the run is long enough for it, and spends its time on passes alone.
        share: What the run has reached, if it has made `_MEASURED_STEPS` steps in that time.
    """

    def __init__(self, world: Simulation) -> None:
        self.world = world
        self.is_required = False
        self.share: float | None = None
        self._calm_since = 0.0
        self._commits: list[_Commit] = []
        self._grows = False

    def disturb(self, lasting: float = 0.0) -> None:
        self._calm_since = max(self._calm_since, self.world.now + lasting)

    def note_commit(self, state: State) -> None:
        if self.is_required:
            pacing = state.run_settings.pacing
            self._grows = pacing is not None and pacing.grow == "replicas"
            passes = len(state.settings.committer.passes)
            self._commits[state.step :] = [_Commit(self.world.now, passes, frozenset(self.world.alive()))]

    def check(self) -> None:
        began = self._calm_since + RECOVERY
        commits = self._commits[bisect(self._commits, began, key=lambda commit: commit.at) : -1]  # the last is checked
        if len(commits) < _MEASURED_STEPS:
            return
        reached = sum(commit.passes for commit in commits) / (commits[-1].at - began)
        self.share = reached / self._possible(commits[0].replicas & commits[-1].replicas, commits[-1].passes)
        self.world.happened["measured throughputs"] += 1
        if self.share < LEAST_THROUGHPUT:
            self.world.fail(f"waste: after the last fault, the run has {self.share:.0%} of the possible throughput")

    def _possible(self, replicas: frozenset[Replica], passes: int) -> float:
        """Return the most passes a second."""
        many = 4 * max(len(replica.shards) for replica in replicas) ** 2 if self._grows else passes
        speeds = sum(max(count / one.seconds_for(count) for count in range(1, many + 1)) for one in replicas)
        if self._grows:
            return speeds
        passes *= 1 + self.world.problem.settings.delay
        ends = sorted(replica.seconds_for(count) for replica in replicas for count in range(1, passes + 1))
        return min(speeds, passes / ends[passes - 1])
