"""The training loop on a cluster, as `zoray.train_steps` is the loop in one process.

It takes one event at a time, asks the state machine (`actors.protocol`) what to do, and does it: assign passes, sum
their results, append the commit, report the step. Replicas may join, leave, die and straggle meanwhile.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from actors.coordinator.ledger_end import read_end
from actors.coordinator.parts import Parts
from actors.fleet.dispatch import Dispatch
from actors.membership.machine_record import Avoid
from actors.protocol import messages
from actors.protocol.doubts import Doubts
from actors.protocol.messages import Finish
from actors.protocol.settled import settled_step
from actors.protocol.state import State
from actors.protocol.state_machine import transition
from zoray.errors import LedgerError, ResourceError, ZorayError
from zoray.ledger.log import Ledger
from zoray.run.folder import storage_error
from zoray.run.verdict import STEPS_WITHOUT_SIGNAL, fault_of, lack_of_signal
from zoray.system.devices import reuse_freed_memory

_GC_THRESHOLD = 100_000
"""Allocations between two garbage collections. Python's default of 700 slows a coordinator with many replicas."""

_REPORT_TIMEOUT = 5.0
"""Seconds that replicas have to say why their rewards fail, before the run ends."""

_TURNS_TO_SEND = 2
"""Turns of the event loop after which a request has gone: one for its replica's task, and one for those of shards."""

_KEPT_READS = 3
"""Number of ranges of commits that are cached. With a delay, replicas lack different ranges at the same time."""


class TrainingLoop:
    """Trains a run that `open_run` has opened.

    Args:
        report: Function that gets each committed step. No event is handled before it returns.

    Attributes:
        finish: How the run has ended, or None while it goes on.
    """

    def __init__(
        self, parts: Parts, ledger: Ledger, state: State, report: Callable[[messages.StepRecord], Awaitable[None]]
    ) -> None:
        self.parts = parts
        self.ledger = ledger
        self.state = state
        self.finish: Finish | None = None
        self._report = report
        self._fleet = parts.fleet
        self._events = parts.fleet.events
        self._in_store = parts.in_store
        self._dispatch = Dispatch(parts.fleet)
        self._last_read: dict[tuple[int, int, bytes], bytes] = {}
        self._thread = ThreadPoolExecutor(1, "compute")  # one, so that an obsolete sum does not double the memory
        self._computing: asyncio.Task[None] | None = None

    async def run(self) -> Finish:
        """Train every step from the ledger's end to `max_steps`."""
        ticking = asyncio.create_task(self._tick())
        reuse_freed_memory()  # new pages for each copy of a message would take longer than the copy
        thresholds = gc.get_threshold()
        gc.set_threshold(_GC_THRESHOLD)
        was_frozen = gc.get_freeze_count() > 0
        gc.freeze()  # Ray asks for full collections while its store is busy, and they would visit every module
        try:
            finish = await self._loop()
            if finish.reason == "done":
                await self.parts.keeper.finish(self.ledger)
            if finish.lacks_rewards:
                self.finish = finish = await self._with_reward_failure(finish)
            return finish
        finally:
            gc.set_threshold(*thresholds)
            if not was_frozen:
                gc.unfreeze()
            ticking.cancel()
            self._cancel_computation()
            self._thread.shutdown(wait=False)

    async def _loop(self) -> Finish:
        """Run the training loop: take an event, decide, and carry the decisions out."""
        reducers = self._fleet.reducers
        try:
            while self.finish is None:
                event = await self._events.get()  # collect losses, and hear of replicas that join or die
                if isinstance(event, ZorayError):
                    if not self.state.is_writing:
                        raise event
                    self._events.put_nowait(event)  # handle it after the write, so that the step is still reported
                    continue
                self.state, actions = transition(self.state, event, time.monotonic())  # decide
                if reducers.split_sum is not None:
                    passes = len(self.state.settings.committer.passes)
                    reducers.follow_step(self._fleet.members, self.state.step, passes)
                    if isinstance(event, messages.MachinesSilent) and event.since:
                        reducers.split_sum.interrupt()
                for action in _requests_first(actions):
                    await self._carry_out(action)
                if (floor := self.parts.keeper.ready) is not None:
                    await self._compact(floor, time.monotonic())
                self.parts.journal.exporter.update(self._fleet.members, self.state)
        except (OSError, ZorayError) as error:
            self.finish = self._failure(error)
        return self.finish

    async def _carry_out(self, action: messages.Action) -> None:
        """Do one thing that the state machine has decided."""
        match action:
            case messages.Assign(replica, items, first, extent):  # send passes, with the commits that they need
                self._dispatch.assign(replica, items, await self._commits(first, action.reaches), extent)
            case messages.Compute():  # sum the slopes, or compare them
                self._compute(action)
            case messages.AppendCommit(commit):  # write
                self.parts.term.check()
                self._record_doubts()
                await self._in_store(self.ledger.append, commit)
                self._events.put_nowait(messages.CommitDurable(commit.step))
                split_sum = self._fleet.reducers.split_sum
                if split_sum and split_sum.cut and self.state.settings.delay:  # replicas are still busy
                    split_sum.spread(await self._commits(commit.step, commit.step + 1))
            case messages.Report(record):
                for _ in range(_TURNS_TO_SEND):
                    await asyncio.sleep(0)
                await self._report(record)
                await self._require_signal(record)
            case messages.Rewind(step):
                await self._rewind(step)
            case messages.Release():
                if action.fault:
                    self._record_doubts()
                self._fleet.release(action)
            case Avoid():
                self._fleet.rebalance(action)
            case messages.Warn(text):
                self.parts.journal.warn(text)
            case Finish("done"):
                self._record_doubts(action)
                self.finish = await self._judged(action)
            case Finish():
                self._record_doubts(action)
                self.finish = replace(action, text=self._fleet.failed_passes.explained(action.text))

    def _record_doubts(self, finish: Finish | None = None) -> None:
        """Write down what a resume must know of the checks. Call it before a commit, and after a rewind."""
        self.parts.term.check()
        reason = finish and finish.reason
        doubts = Doubts() if reason == "done" else Doubts.of(self.state)
        # A run that has given up on its digests has taken their steps back.
        self.parts.doubts.update(self.state.step, replace(doubts, digests=()) if reason == "numerics" else doubts)

    async def _require_signal(self, record: messages.StepRecord) -> None:
        """End the run if it has had no signal, once this coordinator has made `STEPS_WITHOUT_SIGNAL` steps."""
        is_due = record.step + 1 == self.state.started + STEPS_WITHOUT_SIGNAL and not self.state.is_complete
        if is_due and (fault := await self._in_store(lack_of_signal, self.parts.folder)):
            self.finish = Finish("numerics", record.step + 1, *fault)

    async def _judged(self, finish: Finish) -> Finish:
        """Return the end of a complete run, as a failure if its weights are not good to use."""
        config = self.parts.controls.config
        takes_best = config.load_best_model_at_end
        fault = await self._in_store(fault_of, self.parts.folder, config.task.metric, finish.step, takes_best)
        return replace(finish, reason="numerics", text=fault.what, advice=fault.advice) if fault else finish

    async def _compact(self, floor: int, now: float) -> None:
        """Delete the commits before the snapshot of step `floor`, unless a rewind or a replica may still need them."""
        expects_more = len(self._fleet.members.everyone) > len(self.state.present)
        if floor > settled_step(self.state, expects_more) or self._fleet.handshake.replaying:
            return
        with self._in_store.waiting():
            await self.parts.keeper.drop(self.ledger)
        self.state, actions = transition(self.state, messages.Compacted(self.ledger.floor_step), now)
        for action in actions:
            await self._carry_out(action)

    async def _commits(self, first: int, stop: int) -> bytes:
        """Return the encoded commits of `range(first, stop)`.

        Most replicas lack the same range. It is cached, so that their requests go out together, with no read in
        between.
        """
        if first >= stop:
            return b""
        place = (first, stop, self.ledger.head)
        if place not in self._last_read:
            others = [(other, data) for other, data in self._last_read.items() if other[2] == self.ledger.head]
            self._last_read = dict(others[1 - _KEPT_READS :])
            self._last_read[place] = await self._in_store(self.ledger.records, first, stop)
        return self._last_read[place]

    def _compute(self, request: messages.Compute) -> None:
        """Start a computation in a thread. If it blocked the loop, the supervisor would replace the coordinator."""

        async def run() -> None:
            self._events.put_nowait(await asyncio.get_running_loop().run_in_executor(self._thread, request.run))

        self._cancel_computation()
        self._computing = asyncio.create_task(run())

    def _cancel_computation(self) -> None:
        """Cancel the latest computation. If its thread has begun, that runs to its end, and the result is ignored."""
        if self._computing is not None:
            self._computing.cancel()

    async def _with_reward_failure(self, finish: Finish) -> Finish:
        """Ask the replicas why the completions had no reward, and return `finish` with that cause in its text."""
        earlier = self.parts.journal.reward_failure
        self.parts.journal.reward_failure = ""
        self._fleet.ask_for_reports()
        deadline = time.monotonic() + _REPORT_TIMEOUT
        while not self.parts.journal.reward_failure and time.monotonic() < deadline:
            await asyncio.sleep(0.1)
        cause = self.parts.journal.reward_failure or earlier
        return replace(finish, text=f"{finish.text}: {cause}") if cause else finish

    async def _tick(self) -> None:
        """Let the state machine look for stragglers, ten times a second."""
        while True:
            await asyncio.sleep(0.1)
            if not self._in_store.is_waiting:  # replies are not handled during that wait, and would seem late
                self._events.put_nowait(messages.Tick())

    async def _rewind(self, step: int) -> None:
        """Remove the commits from `step` on, and their rows in the tables, because a faulty replica contributed."""
        self.parts.term.check()
        await self._in_store(self.ledger.cut, step)
        await self._in_store(self.parts.journal.rewind, step)
        self.parts.keeper.rewind()
        self._fleet.restart_joining()
        end = await self._in_store(read_end, self.ledger)
        rewound = messages.Rewound(step, self.ledger.head, end.skipped, end.method_state, end.pace, end.reached)
        self._events.put_nowait(rewound)

    def _failure(self, error: OSError | ZorayError) -> Finish:
        """Return the end of a run whose loop has raised an error."""
        step = self.state.step
        if not isinstance(error, ZorayError):
            error = storage_error(error, Path(self.parts.folder.address))
            error.advice = f"{error.advice}; then resume"
        if isinstance(error, ResourceError):
            return Finish("failed", step, error.what, error.advice, lacks_resources=True)
        return Finish("storage" if isinstance(error, LedgerError) else "failed", step, error.what, error.advice)


def _requests_first(actions: Sequence[messages.Action]) -> list[messages.Action]:
    """Move each report behind the requests and sums that follow it, so that no replica waits while it is written."""
    ordered = list(actions)
    for at in range(len(ordered) - 1):
        if isinstance(ordered[at], messages.Report) and isinstance(ordered[at + 1], messages.Assign | messages.Compute):
            ordered[at : at + 2] = ordered[at + 1], ordered[at]
    return ordered
