"""Runs the loop of `actors.coordinator` without Ray or asyncio, and checks what it does to the simulated world."""

from __future__ import annotations

from collections import deque
from collections.abc import Generator
from contextlib import suppress
from types import SimpleNamespace, coroutine
from typing import TYPE_CHECKING, Any

from actors._internal.reporting.frontend import Frontend
from actors.coordinator import Coordinator
from tests.support.simulation.disk import FOLDER
from zoray._core.ledger.commits import Commit
from zoray._core.ledger.floor import first_kept
from zoray._core.protocol import messages as m
from zoray._core.protocol.state import State
from zoray._core.run.folder import RunFolder

if TYPE_CHECKING:
    from tests.support.simulation.simulator import Process


class InvariantError(AssertionError):
    """The schedule has shown a bug."""


class SteppedCoordinator(Coordinator):
    """The real coordinator, with stand-ins for what `prepare` would set up. Its loop advances only in `deliver`."""

    def __init__(self, process: Process, state: State) -> None:
        self.process = process
        self.state = state
        self.finish = None
        self.term = process.term
        self.grow = None  # the simulated fleet asks for no machines
        self.fleet = process
        self.events = Events(process)
        self.ledger = CheckedLedger(process)
        self.journal = Journal(process)
        self.folder = RunFolder(FOLDER)
        self._frontend = Frontend(self)
        self._keeper = Keeper(process)
        self._last_read = {}
        self.request: m.Compute | None = None
        self.unreported: int | None = None
        self.exporter = SimpleNamespace(update=lambda members, state: None)
        self._coroutine = self._loop(lambda: process.world.now)
        self._coroutine.send(None)

    def deliver(self, event: m.Event) -> None:
        """Queue an event, and run the loop until it waits for the next one or ends."""
        self.events.queue.append(event)
        self._count_while_computing(event)
        if not self._coroutine.cr_running:  # otherwise one of its own actions has caused the event
            with suppress(StopIteration):
                self._coroutine.send(None)

    async def _carry_out(self, action: m.Action) -> None:
        self.process.inject_faults()
        self.process.world.before_action(self.process, action)
        self._count_while_computing(action)
        try:
            await super()._carry_out(action)
        except OSError as error:
            if self.process.is_current:  # otherwise a successor may have cut the ledger that this one reads
                raise InvariantError(f"the ledger lets an OSError through: {error}") from error
            raise
        if isinstance(action, m.AppendCommit):
            self.unreported = action.commit.step
        elif isinstance(action, m.Report) and action.record.step == self.unreported:
            self.unreported = None

    def _compute(self, request: m.Compute) -> None:
        """Deliver the outcome after a while, even if it is obsolete by then."""

        def finish() -> None:
            if self.request is request:
                self.request = None
            self.process.feed(request.run())

        world = self.process.world
        self.request = request
        self.process.later(world.rng.uniform(0, world.faults.computing), finish)

    def _count_while_computing(self, message: m.Event | m.Action) -> None:
        if self.request is not None:
            self.process.world.happened[f"{type(message).__name__} while computing"] += 1


class Events:
    """Stands in for the coordinator's `asyncio.Queue`."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.queue: deque[m.Event] = deque()

    @coroutine
    def get(self) -> Generator[None, None, m.Event]:
        while not self.queue:
            yield
        return self.queue.popleft()

    def put_nowait(self, event: m.Event) -> None:
        """Deliver an event of the loop's own a moment later, so that others may come first."""
        self.process.later(self.process.world.rng.choice([0.0, 0.1]), lambda: self.process.feed(event))


class CheckedLedger:
    """Wraps the real ledger, and fails the schedule if a replaced coordinator writes to it."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.world = process.world

    def __getattr__(self, name: str) -> Any:
        return getattr(self.process.ledger, name)

    @property
    def floor_step(self) -> int:
        return self.world.floor

    def records(self, start: int, stop: int) -> bytes:
        if start < first_kept(self.world.floor) and self.process.is_current:
            raise InvariantError(f"the commit of step {start} is read after it was dropped")
        return self.process.ledger.records(start, stop)

    def append(self, commit: Commit) -> None:
        self.process.assert_current()
        self.world.before_append(commit)
        self.process.ledger.append(commit)
        self.world.acknowledged = self.next_step

    def cut(self, step: int) -> None:
        self.process.assert_current()
        self.world.happened["rewinds"] += 1
        if not self.world.wrong:
            raise InvariantError("steps are computed again though no replica has wrong weights")
        if step < self.world.floor:
            raise InvariantError(f"the ledger is cut at step {step}, below its floor")
        self.world.acknowledged = min(self.world.acknowledged, step)
        self.process.ledger.cut(step)


class Keeper:
    """Offers the newest agreed snapshot as a floor. The commits stay on the disk, and `CheckedLedger` hides them."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.world = process.world
        self.ready: int | None = None

    def note(self, record: m.StepRecord, ledger: CheckedLedger) -> None:
        if self.world.compacts and self.ready is None:
            steps = [step for step, *_ in self.world.usable_snapshots() if step > self.world.floor]
            self.ready = max(steps, default=None)

    def rewind(self) -> None:
        self.ready = None

    async def drop(self, ledger: CheckedLedger) -> None:
        if self.process.term.holds() and self.ready is not None:
            self.world.happened["compactions"] += 1
            self.world.floor = self.ready
        self.ready = None


class Journal:
    """Keeps the digests that replicas have agreed on, and compares evaluations with the undisturbed run's."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.world = process.world

    def report(self, record: m.StepRecord) -> None:
        self.process.assert_current()
        if record.digest is not None:
            self.world.agreed[record.step] = record.digest
        if record.evaluation != self.world.expected.evaluations.get(record.step) and not self.world.wrong:
            raise InvariantError(f"the evaluation of step {record.step} differs from the undisturbed run's")

    def rewind(self, step: int) -> None:
        """Forget what was made of the commits that are cut away."""
        world = self.world
        world.snapshots = [snapshot for snapshot in world.snapshots if snapshot[0] < max(step, world.floor + 1)]
        world.agreed = {at: digest for at, digest in world.agreed.items() if at < max(step, world.floor + 1)}

    def warn(self, text: str) -> None:
        """Drop the warning: no invariant depends on the log."""
