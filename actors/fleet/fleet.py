"""The replicas of a run: starts, adopts and ends them as `actors.membership` decides.

A `Transport` finds room for them and reaches them, `joining` brings them to the run's step, and `dispatch` gives them
work. Guests start their own replicas, and `actors.guests.reception` hands those over.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any

from actors.fleet.failed_passes import FailedPasses
from actors.fleet.handshake import Handshake
from actors.fleet.joining import Joining
from actors.fleet.reducers import FleetReducers
from actors.fleet.reports import record_report
from actors.fleet.stalls import Stalls
from actors.membership import messages as membership
from actors.membership.names import replica_owner
from actors.membership.rebalancing import has_room, rebalance
from actors.membership.roster import Membership, ReplicaPhase, gpu_of
from actors.metrics.journal import Journal
from actors.protocol import messages
from actors.protocol.guests import left_to_guests
from actors.protocol.handover import Handover
from actors.protocol.messages import Event
from actors.protocol.passes_per_step import Workforce
from actors.storage.routes import SnapshotRoutes
from actors.transport.base import Transport
from actors.transport.link import Link, Stage
from actors.transport.records import HandshakeReply, MalformedRecord
from actors.transport.tasks import Tasks
from zoray.errors import ResourceError, StoppedAtStart, ZorayError
from zoray.ledger.log import Ledger
from zoray.ledger.store.lock import Term
from zoray.schema import RunConfig

Events = asyncio.Queue[Event | ZorayError]
"""The queue that the training loop reads. An error in it ends the run."""

_EXTRA_LOOKS = 5
_EXTRA_LOOK_INTERVAL = 0.1
"""Number of looks at the machines after a replica is lost, and the seconds between them: Ray reports that often."""

_LOOK_INTERVAL = 1.0
_EAGER_LOOK_INTERVAL = 0.25
"""Seconds between two looks at the machines: usually, and while a replica waits for a machine."""

_REPORT_INTERVAL = 15.0
"""Seconds between two reports of a replica: its memory, and completions of prompts."""


class Fleet:
    """All replicas of one coordinator.

    Args:
        events: Queue for the replicas that join or are lost.
        routes: What gives each replica its addresses of the snapshots.
        handover: The replicas of the previous coordinator, which this fleet adopts.

    Attributes:
        config: Configuration of the replicas that start from now on.
        members: What is known of the replicas and their machines.
        links: The connection to each replica that has not ended, by name.
        workforce: The processes that a growing batch follows.
        stalls: What finds the replicas that are stuck.
        handshake: What the replicas have agreed on.
        failed_passes: What knows the examples of the passes that have failed.
        observers: Functions that are called when `members` has changed, before anything is done about it.
    """

    def __init__(
        self,
        config: RunConfig,
        term: Term,
        journal: Journal,
        events: Events,
        transport: Transport,
        routes: SnapshotRoutes,
        handover: Handover | None = None,
    ) -> None:
        self.config = config
        self.journal = journal
        self.events = events
        self.transport = transport
        self.links: dict[str, Link] = {}
        self.workforce = Workforce()
        self.stalls = Stalls(self, journal, config.stall_timeout)
        self.handshake = Handshake(config, routes, journal, self.stalls)
        self.failed_passes = FailedPasses()
        self.reducers = FleetReducers(transport, journal)
        self.joining = Joining(self, self.handshake, self.stalls, self.failed_passes)
        self.observers: list[Callable[[], None]] = []
        self._term = term
        self._handover = handover
        self._tasks = Tasks()
        self._starting_owners: frozenset[str] = frozenset()
        shards = config.memory.shards
        members = handover.members(shards, time.monotonic()) if handover else Membership(config.replicas, shards=shards)
        self.members = replace(members, sites=tuple(config.sites or ()), left_to_guests=left_to_guests(config, term))
        if handover is not None:
            self.members.hosts = transport.take_over()  # replicas may be adopted before the first look at machines
            self._count_processes()

    @property
    def evaluated(self) -> float:
        """Return the sum of the replicas' `Link.evaluated`."""
        return sum(replica.evaluated for replica in self.links.values())

    async def start(self) -> HandshakeReply:
        """Start the first replicas, or adopt those of the handover, and wait until one of them has the model.

        Raises:
            ZorayError: The model, the data or the configuration are wrong, or no machine can run a replica.
        """
        if self._handover is not None:
            self._adopt(self._handover)
        self.run(self._watch_machines())
        self.run(self.stalls.watch())
        self.run(self.transport.watch(self._note_answers))
        return await self.handshake.first

    def stop_start(self) -> None:
        """End `start` with `StoppedAtStart` if it is waiting for the first replica."""
        if self._tasks and not self.handshake.first.done():
            self.fail(StoppedAtStart("stopped while it was starting"))

    def admit(self, ledger: Ledger, workers: Mapping[str, int] | None = None) -> None:
        """Let replicas that have loaded the model replay this ledger and join the run.

        Args:
            workers: Each owner's number of processes that the first step was sized for. If they are given, each change
                becomes an event.
        """
        if workers is not None:
            self.workforce = Workforce(dict(workers), began=time.monotonic())
            self._count_processes()
        self.handshake.ledger.set_result(ledger)

    def receive(self, replica: Link) -> None:
        """Bring a guest's replica into the run. Its name is the `next_name` of `members`."""
        self.links[replica.name] = replica
        self.rebalance(membership.GuestArrived(replica.name, len(replica.nodes)))
        self._begin_joining(replica)

    def scale(self, target: int, config: RunConfig | None = None, seconds: Mapping[str, float] | None = None) -> None:
        """Change the number of replicas, and the configuration of those that are started from now on.

        Args:
            seconds: The replicas' times for a pass. Slow ones are the first to go.
        """
        self.journal.events.add("scaled", replicas=target)
        outdates = config is not None and config.memory != self.config.memory
        if config is not None:
            # How many of these fit on a machine is not known before the next look at the machines.
            self.config = config
            self.rebalance(membership.NodesSeen((), time.monotonic()))
        known = tuple((name, time) for name, time in (seconds or {}).items() if 0 < time < math.inf)
        self.rebalance(membership.ScaleRequested(target, self.config.memory.shards, outdates, known))

    def scale_up(self, target: int) -> None:
        """Raise the number of replicas. A run on one machine gets only those that have GPUs of their own there."""
        if not self.members.owners:
            return
        if not self.transport.is_local:
            self.scale(max(target, self.members.target))
        elif self.config.gpus_per_replica:
            while self.members.target < target and has_room(self.members, time.monotonic()):
                self.scale(self.members.target + 1)

    def step_committed(self) -> None:
        """Note that the run makes progress: its replicas can work."""
        self.failed_passes.clear()
        self.rebalance(membership.StepCommitted())

    def note_stuck(self, name: str, phase: str) -> None:
        """Note the phase in which a replica is stuck, or with "" that it is not."""
        place = self.members.place_of(name)
        if place.stuck_in != phase:
            if not phase:
                self.journal.say(f"replica {name} makes progress again")
            self.events.put_nowait(messages.ReplicaStuck(name, bool(phase)))
            self.rebalance(membership.Stalled(name, phase))

    def release(self, release: messages.Release) -> None:
        """End a replica that the run no longer uses, or after a rewind let it join again."""
        name = release.replica
        place = self.members.replicas.get(name)
        if release.may_return and place is not None and place.phase is ReplicaPhase.ACTIVE:
            replica = self.links[name]
            replica.joining = self.run(self.joining.rejoin(replica, release.reason))
            self.rebalance(membership.Returning(name))
        else:
            self.end(name, release.reason, fault=release.fault, is_proven=release.is_proven)

    def end(self, name: str, reason: str, *, fault: bool, nodes: Sequence[str] = (), is_proven: bool = False) -> None:
        """End a replica, if it has not ended.

        A fault counts against its devices, as `ReplicaGone` describes. It is not logged here: the state machine warns
        of the replicas that it releases or loses, and the caller of those that have not joined.
        """
        if name in self.links:
            replica = self.links.pop(name)
            replica.reason = reason
            replica.end(healthy=not fault)
            self.handshake.replies.pop(name, None)
            if fault and replica.under_way:
                self.failed_passes.note(*replica.under_way[0])
            self.events.put_nowait(messages.ReplicaLost(name, reason))  # without effect if it has been released
            self.journal.replica_changed(name, "lost" if fault else "left", reason=reason)
            if not fault:
                self.journal.say(f"replica {name} leaves: {reason}")
            self.rebalance(membership.ReplicaGone(name, reason, fault, tuple(nodes), is_proven, replica.failed_ranks))
            if fault:
                self.run(self._look_for_room())

    def restart_joining(self) -> None:
        """Replace the replicas that are still joining: they may have replayed commits that are now removed."""
        for name, replica in tuple(self.links.items()):
            if replica.joining is not None:
                self.end(name, "it was starting when the run went back to an earlier step", fault=False)

    async def close(self) -> None:
        """End all replicas, and ask for no more machines; unless another coordinator has taken them over."""
        started = bool(self._tasks)
        self.reducers.close()
        for name in tuple(self.links):
            self.links.pop(name).end(healthy=True)
        await self._tasks.cancel()
        if started and self._term.holds():
            self.transport.withdraw(self.config)

    def ask_for_reports(self) -> None:
        """Ask the replicas for their reports, which also keeps them from ending as orphans."""
        for replica in self.links.values():
            if replica.joining is None:
                self.run(self.collect_report(replica))
            elif replica.stage is not Stage.STARTING:
                replica.renew_claim()

    def rebalance(self, event: membership.MembershipEvent) -> None:
        """Let `actors.membership` decide about an event, and carry its decisions out."""
        silent = self.members.silent
        self.members, actions = rebalance(self.members, event, time.monotonic())
        self._count_processes()
        if isinstance(event, membership.Stalled | membership.ReplicaGone | membership.NodesSeen):
            self.journal.exporter.count_sick(self.members)
        for observer in self.observers:
            observer()
        self._note_starting()
        for action in actions:
            match action:
                case membership.Launch(name, node, others):
                    self._launch(name, (node, *others))
                case membership.Leave(name):
                    self.events.put_nowait(messages.RemoveReplica(name))
                case membership.Cancel(name, reason):
                    self.end(name, reason, fault=False)
                case membership.Hold():
                    self.run(self._hold(action))
                case membership.Abandon(name, reason):
                    if name in self.links and self.links[name].joining is not None:
                        self.journal.warn(f"replica {name} cannot join: {reason}")
                    self.end(name, reason, fault=True)
                case membership.Note(text, is_warning=True):
                    self.journal.warn(text)
                case membership.Note(text):
                    self.journal.say(text)
                case membership.GiveUp(text):
                    self._give_up(text)
        if self.members.silent != silent:  # after the end of a dead machine's replicas, or they would seem to be back
            self.events.put_nowait(messages.MachinesSilent(self.members.silent))

    async def collect_report(self, replica: Link) -> None:
        """Write down a replica's report, or end the replica if that is malformed."""
        try:
            await record_report(replica, self.journal)
        except (MalformedRecord, ValueError, OverflowError) as error:  # the metrics refuse some numbers
            self.end(replica.name, f"its report is malformed: {error!r}", fault=True)

    def fail(self, error: ZorayError) -> None:
        """End the run with an error."""
        if self.handshake.first.done():
            self.events.put_nowait(error)
        else:
            self.handshake.first.set_exception(error)

    def run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Do something beside the training loop. An error that it does not expect ends the run."""
        return self._tasks.start(work, lambda error: self.fail(self.transport.explain(error, "the coordinator")))

    def _adopt(self, handover: Handover) -> None:
        missing = []
        for name, nodes in handover.replicas.items():
            replica = self.transport.link(name, nodes, self.config, self._term)
            is_alive = replica.find()
            if name in handover.leaving:
                replica.end(healthy=False)
                continue
            self.links[name] = replica
            if is_alive:
                replica.joining = self.run(self.joining.join(replica, handover))
            else:
                missing.append(name)
        for name in missing:
            reason = "it has ended while the run had no coordinator"
            self.journal.warn(f"replica {name} is lost: {reason}")
            self.end(name, reason, fault=True)

    async def _watch_machines(self) -> None:
        """Look at the cluster's machines again and again, and start replicas where there is room."""
        next_reports = 0.0
        while True:
            began = time.monotonic()
            config = self.config
            no_machines = membership.NodesSeen((), time.monotonic())  # with guests alone, it is only the clock
            seen = await self.transport.look(config) if self.members.owners else no_machines
            self._term.check()
            if seen is not None and config is self.config:
                self.rebalance(seen)
                has_had_machine = self.members.launched != self.joining.lost_races
                if self.members.owners and not has_had_machine:
                    self.transport.wait_for_first_machine(config)
            self.joining.admit_ready()
            self.transport.provide(self.config, self.members)
            if began >= next_reports:
                next_reports = began + _REPORT_INTERVAL
                self.ask_for_reports()
            # A look at a large cluster takes long, and may then use at most a tenth of the time.
            eager = max(_EAGER_LOOK_INTERVAL, 10 * (time.monotonic() - began))
            await asyncio.sleep(min(eager, _LOOK_INTERVAL) if self.members.unfilled() else _LOOK_INTERVAL)

    def _note_answers(self, answering: Mapping[str, bool]) -> None:
        silent = self.members.silent
        if changes := {node: answers for node, answers in answering.items() if answers == (node in silent)}:
            self.rebalance(membership.MachinesChecked(changes))

    async def _look_for_room(self) -> None:
        """Look at the machines a few times before the next regular look, to find the room of a lost replica."""
        for _ in range(_EXTRA_LOOKS):
            await asyncio.sleep(_EXTRA_LOOK_INTERVAL)
            if not self.members.unfilled():
                return
            await self._look_again()

    async def _look_again(self) -> None:
        config = self.config
        seen = await self.transport.look(config)
        if seen is not None and config is self.config and seen.at >= self.members.seen:
            self.rebalance(seen)

    def _note_starting(self) -> None:
        """Tell the state machine whose replicas are starting. A check may need one of them."""
        places = self.members.everyone.items()
        starting = (name for name, one in places if one.phase is ReplicaPhase.STARTING and one.can_work)
        if (owners := frozenset(map(replica_owner, starting))) != self._starting_owners:
            self._starting_owners = owners
            self.events.put_nowait(messages.ReplicasStarting(owners))

    async def _hold(self, hold: membership.Hold) -> None:
        """Let placeholders take the bad GPUs of a machine, and look at the room that they leave."""
        await self.transport.hold(hold.node, [gpu_of(device) for device in hold.gpus])
        await self._look_again()
        self.rebalance(membership.GpusHeld(hold.node))

    def _count_processes(self) -> None:
        replaced = self.members.replaced()
        places = (place for name, place in self.members.everyone.items() if name not in replaced)
        self.journal.count_processes(sum(len(place.nodes) for place in places))
        before = self.workforce
        self.workforce = before.following(self.members, time.monotonic())
        if before.began is not None and before.workers != self.workforce.workers:
            self.events.put_nowait(messages.WorkersCounted(self.workforce.workers))

    def _launch(self, name: str, nodes: tuple[str, ...]) -> None:
        self._term.check()
        replica = self.transport.link(name, nodes, self.config, self._term)
        self.links[name] = replica
        replica.start()
        self._begin_joining(replica)

    def _begin_joining(self, replica: Link) -> None:
        replica.joining = self.run(self.joining.join(replica))
        self.journal.replica_changed(replica.name, "started", hosts=[*map(self.members.host, replica.nodes)])

    def _give_up(self, text: str) -> None:
        text = self.failed_passes.explained(text)
        if self.handshake.first.done():
            advice = "see the log; if memory is short, set memory.max_tokens. Then resume: nothing is lost"
            self.fail(ResourceError(text, where=self.journal.folder.store.log_place, advice=advice))
        else:  # such a run leaves no folder behind
            self.fail(ResourceError(text, advice="fix the cause, and start the run again"))
