"""A coordinator's process: it runs the real `Coordinator.prepare` and `run`, and may freeze or die at any moment."""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from typing import TYPE_CHECKING

from ray.exceptions import RayError

from actors.coordinator.coordinator import Coordinator
from actors.coordinator.loop import TrainingLoop
from actors.membership.roster import Membership
from actors.protocol import messages as m
from actors.protocol.state import State
from actors.transport.link import ProcessFailed
from tests.support.simulation.clock import NEVER, VirtualLoop
from tests.support.simulation.disk import FOLDER, PowerCutError
from tests.support.simulation.identity import run_config
from tests.support.simulation.store import MemoryStore, MemoryTerm
from zoray.errors import LedgerError, StoppedAtStart, ZorayError
from zoray.step.records import Kind

if TYPE_CHECKING:
    from tests.support.simulation.simulator import Simulation


class Process(VirtualLoop):
    """The event loop of one term. Stand-ins find their process as the running loop.

    Attributes:
        computation: The latest sum or comparison that was given to a thread.
        held: The numbers of the GPUs that its placeholders have on each machine.
    """

    coordinator: Coordinator

    def __init__(self, world: Simulation) -> None:
        super().__init__(world)
        self.world = world
        self.is_dead = False
        self.store = MemoryStore(self)
        self.term = MemoryTerm(self.store, world.claim, f"job{world.job}", world.epoch, supervised=True)
        self.computation: asyncio.Future | None = None
        self.held: dict[str, set[int]] = {}
        self.create_task(self._main())

    @property
    def state(self) -> State:
        return self.coordinator.state

    @property
    def members(self) -> Membership:
        return self.coordinator.fleet.members

    @property
    def is_current(self) -> bool:
        return self.world.coordinator is self and not self.is_dead

    @property
    def is_computing(self) -> bool:
        return self.computation is not None and not self.computation.done()

    def scale(self, target: int | None = None, grow: bool | None = None) -> None:
        """Do what `zoray scale` does."""
        self.world.fault("scalings", f"replicas={target} grow={grow}")
        self.call_soon(lambda: self._is_open() and self.coordinator.scale(target or self.members.target, grow=grow))

    def stop(self) -> None:
        """Do what `zoray stop` does."""
        self.world.fault("stops")
        self.call_soon(lambda: self._is_open() and self.coordinator.stop())

    def kill(self) -> None:
        self.is_dead = True
        self.frozen_until = NEVER
        self.world.after(0.0, self.unwind)

    def assert_current(self) -> None:
        if self.is_dead:
            raise asyncio.CancelledError
        if not self.is_current:
            self.world.fail(f"the coordinator of epoch {self.term.epoch} writes in epoch {self.world.epoch}")

    def slack(self) -> float:
        return self.world.slack()

    def run_in_executor(self, executor, func, *args):
        if executor is None:
            return super().run_in_executor(executor, func, *args)
        self.computation = self.in_thread(self.world.rng.uniform(0, self.world.faults.computing), lambda: func(*args))
        return self.computation

    def call_exception_handler(self, context):
        error = context.get("exception")
        is_unread_reply = "handle" not in context and isinstance(error, RayError | ZorayError | ProcessFailed)
        if self.is_current and not is_unread_reply:
            self.world.fail(f"{context['message']}: {error!r}", error)

    def _is_open(self) -> bool:
        """Return whether a user can reach the coordinator."""
        if not self.is_current or self.coordinator.controls.handover_file is None:
            return False
        return self.store.read_state().get("epoch") == self.term.epoch

    async def _main(self) -> None:
        world = self.world
        try:
            finish = await self._coordinate()
        except PowerCutError:
            return
        except Exception as error:
            if self.is_current:  # otherwise a successor may have cut the ledger that this one reads
                world.fail(f"the coordinator has raised {error!r}", error)
            return
        if self.is_current:
            self._check_end(finish)
            world.judge(finish)
        elif not self.is_dead:
            world.happened["fenced"] += 1
            self.kill()

    async def _coordinate(self) -> m.Finish:
        world = self.world
        faults = world.faults
        sites = world.problem.settings.sites
        config = run_config(faults.replicas or 1, faults.shards, sites, faults.memory, faults.gpus)
        self.coordinator = Coordinator(config, str(FOLDER))
        try:
            await self.coordinator.prepare(self.store.has(self.store.ledger_file), term=self.term)
        except ZorayError as error:
            reasons = {StoppedAtStart: "stopped", LedgerError: "storage"}
            return m.Finish(reasons.get(type(error), "failed"), world.acknowledged, error.what)
        return await self.coordinator.run()

    def _check_end(self, finish: m.Finish) -> None:
        world = self.world
        coordinator = self.coordinator
        if coordinator.finish is None:
            return
        counters = self.state.counters
        world.happened.update(asdict(counters))
        if (counters.diverged or counters.wrong_slopes or counters.undecided) and not world.wrong:
            world.fail("a healthy replica was released")
        status, _ = coordinator.poll(0)
        if {status.state, self.store.read_state()["state"]} != {finish.reason}:
            world.fail(f"the run ends as {finish.reason}, and its status or its state.json does not say so")
        if finish.reason in ("done", "stopped", "failed"):
            if finish.step != coordinator.training.ledger.next_step:
                world.fail(
                    f"the run ends at step {finish.step}, and its ledger at {coordinator.training.ledger.next_step}"
                )
            if coordinator.training.unreported is not None:
                world.fail(f"step {coordinator.training.unreported} is committed, and not reported")


class WatchedLoop(TrainingLoop):
    """The real training loop. What is added here only injects faults between its actions, and checks them."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.process: Process = asyncio.get_running_loop()
        self.unreported: int | None = None
        self._before: tuple[State, State] | None = None
        get = self._events.get

        async def get_and_watch():
            event = await get()
            self._watch(event)
            return event

        self._events.get = get_and_watch

    def _watch(self, message: m.Event | m.Action) -> None:
        world = self.process.world
        if self.process.is_computing:
            world.happened[f"{type(message).__name__} while computing"] += 1
        if world.seed % 20 == 0:
            if self._before is not None and self._before[0] != self._before[1]:
                world.fail("transition changed the state it was given")
            self._before = (self.state, self.state.copy())

    async def _carry_out(self, action: m.Action) -> None:
        world = self.process.world
        if self.process.is_current:
            self._inject_faults()
            world.before_action(self.process, action)
            self._watch(action)
            self._check(action)
        try:
            await super()._carry_out(action)
        except OSError as error:
            if self.process.is_current:
                world.fail(f"the ledger lets an OSError through: {error}")
            raise
        if isinstance(action, m.AppendCommit):
            self.unreported = action.commit.step
        elif isinstance(action, m.Report) and action.record.step == self.unreported:
            self.unreported = None

    def _inject_faults(self) -> None:
        world = self.process.world
        world.happened["actions"] += 1
        if world.happened["actions"] == world.power_cut_at or world.strikes(world.faults.power_cut):
            world.cut_power()
        elif world.strikes(world.faults.killed_in_action):
            world.take_over(NEVER)
        self.process.assert_current()

    def _check(self, action: m.Action) -> None:
        world = self.process.world
        match action:
            case m.Assign(name, items):
                deferred = self.state.deferred.get(name)
                world.work.needed += (deferred.item if deferred else self.state.repeating.get(name)) in items
                self._check_items(name, items)
            case m.Report(record):
                if record.evaluation != world.expected.evaluations.get(record.step) and not world.wrong:
                    world.fail(f"the evaluation of step {record.step} differs from the undisturbed run's")
            case m.Release(name, reason) if "differ" in reason and name in world.named:
                replica = world.named[name]
                # A digest tells nothing of slopes, and without a majority a successor breaks the tie.
                if "its weights" not in reason or (replica.lies_from == NEVER and "majority" not in reason):
                    world.result.convicted.add(replica)
            case m.Rewind():
                world.happened["rewinds"] += 1
            case m.Finish():
                world.result.note_end(self.state)

    def _check_items(self, name: str, items: tuple[m.Item, ...]) -> None:
        """Processes of one replica run in parallel only what takes the same number of forwards."""
        world = self.process.world
        replica = world.named[name]
        width = len(replica.nodes)
        first = m.Item(Kind.PASS, items[0].step)
        alone = world.problem.method.estimator == "two_sided_with_curvature" and first in items
        together = {item.kind for item in items} in ({Kind.PASS}, {Kind.EVAL}) and not alone
        if len({item.step for item in items}) > 1:
            world.fail(f"{name} gets items of several steps: {items}")
        if items[0].kind is Kind.PASS:
            together &= len({len(self.state.settings_of(item).committer.passes[item.part]) for item in items}) == 1
        if replica.guest:  # it runs them round by round
            together |= width == 1 and len({item.kind for item in items}) == 1
            items = items[:width]
        elif items[0].kind in replica.swept:
            world.happened["sweeps"] += len(items) > width
            items = items[:width]
        if len(set(items)) > width or not (len(items) == 1 or together):
            world.fail(f"{name} with {width} processes gets {items}")
