"""The replicas of a run: starts, adopts and ends them as `membership` decides, and gives them work.

A `Transport` finds room for them and reaches them, and `handshake` brings them in. Guests' replicas are given to it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from actors.fleet.failed_passes import FailedPasses
from actors.fleet.handshake import Handshake
from actors.fleet.stalls import Stalls
from actors.membership.machine_record import Avoid
from actors.membership.messages import (
    Abandon,
    Cancel,
    GiveUp,
    GpusHeld,
    GpusTold,
    GuestArrived,
    Hold,
    Launch,
    Leave,
    MachinesChecked,
    MachinesChosen,
    MembershipEvent,
    NodesSeen,
    Note,
    ReplicaGone,
    ReplicaJoined,
    Returning,
    ScaleRequested,
    Stalled,
    StepCommitted,
)
from actors.membership.names import replica_owner
from actors.membership.rebalancing import check_target, has_room, rebalance
from actors.membership.roster import Membership, ReplicaPhase, gpu_of
from actors.metrics.journal import Journal
from actors.protocol import messages
from actors.protocol.guests import left_to_guests
from actors.protocol.handover import Handover
from actors.protocol.messages import Event, Failed, Item, Reply
from actors.protocol.passes_per_step import Workforce
from actors.protocol.wire import encode_request
from actors.transport.base import Transport, explained
from actors.transport.comparison import Comparison
from actors.transport.link import Link, ProcessFailed, RoomTaken, Stage
from actors.transport.records import GATHERED, HandshakeReply, MalformedRecord, NameGpus, UnexpectedError
from actors.transport.reducer_shares import summing_machines
from actors.transport.split_sum import SplitSum
from actors.transport.tasks import Tasks
from zoray.errors import ResourceError, StoppedAtStart, ZorayError, shorten
from zoray.ledger.header import Header
from zoray.ledger.log import Ledger
from zoray.ledger.store.lock import Term
from zoray.schema import RunConfig
from zoray.schema.sites import guest_sites
from zoray.step.codecs.columns import Columns
from zoray.step.codecs.jobs import OneReducer, Reducers
from zoray.step.pacing.pace import Extent
from zoray.step.records import Kind

Events = asyncio.Queue[Event | ZorayError]
"""What happens in a run. An error ends it."""

_EXTRA_LOOKS = 5
_EXTRA_LOOK_INTERVAL = 0.1
"""Seconds between the looks at the machines after a replica is lost. Ray reports free resources that often."""

_LOOK_INTERVAL = 1.0
_EAGER_LOOK_INTERVAL = 0.25
"""Seconds between two looks at the machines: usually, and while a replica waits for a machine."""

_JOIN_BATCHES = 16
"""Ready replicas join together once they are 1 in this many of those that start, or at the next look at the machines.

Each join looks at all replicas, so a thousand that join one by one would cost a million looks.
"""

_REPORT_INTERVAL = 15.0
"""Seconds between two reports of a replica: its memory, and completions of prompts."""


class Fleet:
    """All replicas of a run. It does nothing before `start`.

    Args:
        snapshots: Folder or URI where the run keeps its snapshots.
        events: Queue for the replicas' replies, and for the replicas that join or are lost.

    Attributes:
        members: What is known of the replicas and their machines.
        workforce: The processes that a growing batch follows.
        stalls: What finds the replicas that are stuck.
        handshake: What brings replicas in, and keeps what they have agreed on.
        failed_passes: What knows the examples of the passes that have failed.
        reducers: Those that share the sum, if it can be split.
        on_change: Function that is called when `members` has changed, before anything is done about it.
    """

    def __init__(
        self, config: RunConfig, snapshots: str, journal: Journal, events: Events, transport: Transport
    ) -> None:
        sites = tuple(config.sites or ())
        self.members = Membership(config.replicas, shards=config.memory.shards, sites=sites)
        self.members.left_to_guests = guest_sites(config.sites)
        self.workforce = Workforce()
        self.stalls = Stalls(self, journal, config.stall_timeout)
        self.handshake = Handshake(snapshots, journal, self.stalls)
        self.handshake.dtype = config.dtype
        self.handshake.comparison = Comparison(sites)
        self.failed_passes = FailedPasses()
        self.on_change: Callable[[], None] = lambda: None
        self.reducers: SplitSum | None = None
        self._summed_for: tuple[object, int] = (None, -1)
        self._counted = 0  # bytes of the reducers' replies
        self._config = config
        self._journal = journal
        self._events = events
        self._transport = transport
        self._replicas: dict[str, Link] = {}
        self._tasks = Tasks()
        self._last_work: dict[str, asyncio.Task[None]] = {}
        self._under_way: dict[str, list[tuple[tuple[Item, ...], Extent | None]]] = {}
        self._ready: list[messages.ReplicaReady] = []
        self._starting = 0  # replicas that had not joined when the first of those was ready
        self._starting_owners: frozenset[str] = frozenset()
        self._lost_races = 0  # replicas whose room other work has taken

    @property
    def activity(self) -> str:
        """Say what the replica that is nearest to joining does."""
        away = sorted(set(self.handshake.comparison.missing) - set(map(replica_owner, self._replicas)))
        if away and (self.members.nodes or not self.members.owners):
            return f"waiting for site {shorten(away)}: a new run needs a machine of each"
        joining = [replica for replica in self._replicas.values() if replica.joining is not None]
        # Of those in one stage, one that tells of its progress comes last, and wins.
        joining.sort(key=lambda replica: replica.activity != replica.stage.value)
        stages = {replica.stage: replica.activity for replica in joining}
        waiting = "waiting for a machine with room" if self.members.nodes else Stage.STARTING.value
        if not self.members.owners:
            waiting = "waiting for guests"
        if self._journal.progress.refusal:
            waiting = "a replica could not join"
        return next((stages[stage] for stage in reversed(Stage) if stage in stages), waiting)

    @property
    def evaluated(self) -> float:
        """Return the sum of the replicas' `Link.evaluated`."""
        return sum(replica.evaluated for replica in self._replicas.values())

    def expect(self, header: Header) -> None:
        """Let only replicas join that have the data with which the run began."""
        self.handshake.comparison = Comparison(self._config.sites or (), header)
        self.handshake.recorded = header

    def inherit(self, handover: Handover, config: RunConfig) -> None:
        """Go on with the replicas of an earlier coordinator, and start new ones with this configuration."""
        self._config = config
        self.members = handover.members(config.memory.shards, time.monotonic())
        self.members.sites = tuple(config.sites or ())
        self.members.left_to_guests = guest_sites(config.sites)
        self.members.hosts = self._transport.take_over()  # replicas may be adopted before the first look at machines
        self._count_processes()

    async def start(self, term: Term, handover: Handover | None = None) -> HandshakeReply:
        """Start the first replicas, or adopt those of the handover, and wait until one of them has the model.

        Raises:
            ZorayError: The model, the data or the configuration are wrong, or no machine can run a replica.
        """
        self._term = term
        self.members.left_to_guests = left_to_guests(self._config, term)
        if handover is not None:
            self._adopt(handover)
        self._run(self._watch_machines())
        self._run(self.stalls.watch())
        self._run(self._transport.watch(self._note_answers))
        return await self.handshake.first

    def stop_start(self) -> None:
        """End `start` with `StoppedAtStart` if it is waiting for the first replica."""
        if self._tasks and not self.handshake.first.done():
            self._fail(StoppedAtStart("stopped while it was starting"))

    def admit(self, ledger: Ledger, workers: Mapping[str, int] | None = None) -> None:
        """Let replicas that have loaded the model replay this ledger and join the run.

        Args:
            workers: Those that the first step was made for. If they are given, each change becomes an event.
        """
        if workers is not None:
            self.workforce = Workforce.beginning_with(workers, time.monotonic())
            self._count_processes()
        self.handshake.ledger.set_result(ledger)

    def receive(self, replica: Link) -> None:
        """Bring a guest's replica into the run. Its name is the `next_name` of `members`."""
        self._replicas[replica.name] = replica
        self._rebalance(GuestArrived(replica.name, len(replica.nodes)))
        replica.joining = self._run(self._join(replica))
        self._journal.replica_changed(replica.name, "started", hosts=self._hosts(replica.name))

    def scale(self, target: int, config: RunConfig | None = None) -> None:
        """Change the number of replicas, and the configuration of those that are started from now on.

        Raises:
            ConfigError: The run cannot have this number of replicas.
        """
        check_target(target)
        self._journal.events.add("scaled", replicas=target)
        if config is not None:
            # How many of these fit on a machine is not known before the next look at the machines.
            self._config = config
            self._rebalance(NodesSeen((), time.monotonic()))
        self._rebalance(ScaleRequested(target, self._config.memory.shards))

    def scale_up(self, target: int) -> None:
        """Raise the number of replicas. A run on one machine gets only those that have GPUs of their own there."""
        if not self.members.owners:
            return
        if not self._transport.is_local:
            self.scale(max(target, self.members.target))
        elif self._config.gpus_per_replica:
            while self.members.target < target and has_room(self.members, time.monotonic()):
                self.scale(self.members.target + 1)

    def assign(self, name: str, items: tuple[Item, ...], commits: bytes, extent: Extent | None = None) -> None:
        """Send items to a replica, with the commits that it lacks. Its replies become events."""
        # It may have ended a moment ago. That is among the events too.
        if name in self._replicas:
            work = self._work(self._replicas[name], items, commits, extent, self._last_work.get(name))
            self._last_work[name] = self._run(work)

    def make_reducers(self, columns: Columns) -> Reducers:
        """Return those that sum messages of this format. No process is started before `follow_step`."""
        hosts = self._transport.reducer_hosts(self._config)
        self.reducers = None if hosts is None else SplitSum(columns, hosts)
        return self.reducers or OneReducer(columns)

    def follow_step(self, step: int, passes: int) -> None:
        """Fit the reducers to the replicas' machines and to a step's number of passes, and log what they have done."""
        assert self.reducers is not None
        if self._summed_for[0] is not self.members or self._summed_for[1] != step:
            self._summed_for = (self.members, step)
            self.reducers.follow(summing_machines(self.members), passes, self.members.hosts)
        while self.reducers.warnings:
            self._journal.warn(self.reducers.warnings.popleft())
        received = self.reducers.received
        self._journal.exchanged(received=received - self._counted)
        self._counted = received

    def step_committed(self) -> None:
        """Note that the run makes progress: its replicas can work."""
        self.failed_passes.clear()
        self._rebalance(StepCommitted())

    def avoid(self, machines: Avoid) -> None:
        """Start no more replicas on some devices."""
        self._rebalance(machines)

    def choose_machines(self, choice: MachinesChosen) -> None:
        """Exclude machines, and admit others again."""
        self._rebalance(choice)

    def note_stuck(self, name: str, phase: str) -> None:
        """Note the phase in which a replica is stuck, or with "" that it is not."""
        place = self.members.place_of(name)
        if place.stuck_in != phase:
            if not phase:
                self._journal.say(f"replica {name} makes progress again")
            self._events.put_nowait(messages.ReplicaStuck(name, bool(phase)))
            self._rebalance(Stalled(name, phase))

    def release(self, release: messages.Release) -> None:
        """End a replica that the run no longer uses, or after a rewind let it join again."""
        name = release.replica
        place = self.members.replicas.get(name)
        if release.may_return and place is not None and place.phase is ReplicaPhase.ACTIVE:
            replica = self._replicas[name]
            replica.joining = self._run(self._return(replica, release.reason))
            self._rebalance(Returning(name))
        else:
            self.end(name, release.reason, fault=release.fault, is_proven=release.is_proven)

    def end(self, name: str, reason: str, *, fault: bool, nodes: Sequence[str] = (), is_proven: bool = False) -> None:
        """End a replica, if it has not ended.

        A fault counts against its devices, as `ReplicaGone` describes. It is not logged here: the state machine warns
        of the replicas that it releases or loses, and the caller of those that have not joined.
        """
        if name in self._replicas:
            replica = self._replicas.pop(name)
            replica.reason = reason
            replica.end(healthy=not fault)
            self.handshake.replies.pop(name, None)
            self._last_work.pop(name, None)
            if (under_way := self._under_way.pop(name, None)) and fault:
                self.failed_passes.note(*under_way[0])
            self._events.put_nowait(messages.ReplicaLost(name, reason))  # without effect if it has been released
            self._journal.replica_changed(name, "lost" if fault else "left", reason=reason)
            if not fault:
                self._journal.say(f"replica {name} leaves: {reason}")
            self._rebalance(ReplicaGone(name, reason, fault, tuple(nodes), is_proven, replica.failed_ranks))
            if fault:
                self._run(self._look_for_room())

    def restart_joining(self) -> None:
        """Replace the replicas that are still joining: they may have replayed commits that are now removed."""
        for name, replica in tuple(self._replicas.items()):
            if replica.joining is not None:
                self.end(name, "it was starting when the run went back to an earlier step", fault=False)

    async def close(self) -> None:
        """End all replicas, and ask for no more machines; unless another coordinator has taken them over."""
        started = bool(self._tasks)
        if self.reducers is not None:
            self.reducers.close()
        for name in tuple(self._replicas):
            self._replicas.pop(name).end(healthy=True)
        await self._tasks.cancel()
        if started and self._term.holds():
            self._transport.withdraw(self._config)

    def ask_for_reports(self) -> None:
        """Ask the replicas for their reports, which also keeps them from ending as orphans."""
        for replica in self._replicas.values():
            if replica.joining is None:
                self._run(self._collect_report(replica))
            elif replica.stage is not Stage.STARTING:
                replica.renew_claim()

    def _adopt(self, handover: Handover) -> None:
        missing = []
        for name, nodes in handover.replicas.items():
            replica = self._transport.link(name, nodes, self._config, self._term)
            is_alive = replica.find()
            if name in handover.leaving:
                replica.end(healthy=False)
                continue
            self._replicas[name] = replica
            if is_alive:
                replica.joining = self._run(self._join(replica, handover))
            else:
                missing.append(name)
        for name in missing:
            reason = "it has ended while the run had no coordinator"
            self._journal.warn(f"replica {name} is lost: {reason}")
            self.end(name, reason, fault=True)

    async def _watch_machines(self) -> None:
        """Look at the cluster's machines again and again, and start replicas where there is room."""
        next_reports = 0.0
        while True:
            began = time.monotonic()
            config = self._config
            no_machines = NodesSeen((), time.monotonic())  # with guests alone, it is only the clock
            seen = await self._transport.look(config) if self.members.owners else no_machines
            self._term.check()
            if seen is not None and config is self._config:
                self._rebalance(seen)
                has_had_machine = self.members.launched != self._lost_races
                if self.members.owners and not has_had_machine:
                    self._transport.wait_for_first_machine(config)
            self._admit_ready()
            self._transport.provide(self._config, self.members)
            if began >= next_reports:
                next_reports = began + _REPORT_INTERVAL
                self.ask_for_reports()
            # A look at a large cluster takes long, and may then use at most a tenth of the time.
            eager = max(_EAGER_LOOK_INTERVAL, 10 * (time.monotonic() - began))
            await asyncio.sleep(min(eager, _LOOK_INTERVAL) if self.members.unfilled() else _LOOK_INTERVAL)

    def _note_answers(self, answering: Mapping[str, bool]) -> None:
        silent = self.members.silent
        if changes := {node: answers for node, answers in answering.items() if answers == (node in silent)}:
            self._rebalance(MachinesChecked(changes))

    async def _look_for_room(self) -> None:
        """Look at the machines a few times before the next regular look, to find the room of a lost replica."""
        for _ in range(_EXTRA_LOOKS):
            await asyncio.sleep(_EXTRA_LOOK_INTERVAL)
            if not self.members.unfilled():
                return
            await self._look_again()

    async def _look_again(self) -> None:
        config = self._config
        seen = await self._transport.look(config)
        if seen is not None and config is self._config and seen.at >= self.members.seen:
            self._rebalance(seen)

    async def _join(self, replica: Link, handover: Handover | None = None) -> None:
        """Bring a new or an adopted replica to the run's step. The run goes on meanwhile."""
        name = replica.name
        worked = handover is not None and name not in handover.joining
        try:
            if handover is None:
                await replica.reach(Stage.STARTING, replica.claim())
            else:
                with self.stalls.awaiting(replica, "adoption", "a request of the last coordinator"):
                    await replica.reach(Stage.LOADING, replica.claim())
            if replica.config.gpus_per_replica and name in self.members.replicas:
                gpus = await replica.reach(Stage.STARTING, replica.ask(NameGpus()))
                self._rebalance(GpusTold(name, tuple(map(tuple, gpus))))
                if replica.has_ended:
                    return
            step = await self.handshake.bring_in(replica)
            if name in self.members.replicas:
                with self.stalls.awaiting(replica, "examples", "listing the examples of a pass"):
                    await self.failed_passes.ask(replica)
        except RoomTaken:
            # Until the next look at the machines, these count as full.
            full = tuple(replace(view, room=0) if view.node in replica.nodes else view for view in self.members.nodes)
            self._rebalance(NodesSeen(full, self.members.seen))
            self._lost_races += 1
            self.end(name, "other work on the cluster took its CPUs or GPUs first", fault=False)
            return
        except Exception as error:
            if not isinstance(error, replica.reported):
                self._cannot_join(name, self._explain(name, error))
            return
        self._journal.note_refusal("")
        hosts = self.members.hosts_of(name)
        arrives = "is adopted by the new coordinator" if worked else "joins"
        self._journal.say(f"replica {name} {arrives} with the weights of step {step}, on {hosts}")
        self._journal.replica_changed(name, "joined", hosts=self._hosts(name))
        self._note_ready(replica, step, proven=handover is not None and name in handover.proven)

    async def _return(self, replica: Link, reason: str) -> None:
        """Bring a replica to the step to which the run has gone back, or replace it."""
        name = replica.name
        if name in self._last_work:
            await asyncio.wait([self._last_work[name]])  # its replies are stale, and must come before it is ready
        try:
            step = await self.handshake.bring_back(replica)
        except Exception as error:
            self._cannot_join(name, self._explain(name, error))
            return
        if step is None:
            self.end(name, reason, fault=False)
        else:
            self._journal.say(f"replica {name} keeps its base model, and goes on with the weights of step {step}")
            self._note_ready(replica, step, proven=False)

    def _note_ready(self, replica: Link, step: int, proven: bool) -> None:
        name = replica.name
        reply = self.handshake.replies[name]
        stages = len(replica.nodes) if reply.runs_jointly else 1
        width = len(replica.nodes) // stages
        ready = messages.ReplicaReady(name, step, width, replica.nodes, proven, reply.swept, reply.platform, stages)
        devices = self.members.devices_of(self.members.place_of(name))
        self._ready.append(replace(ready, devices=devices, is_on_trial=self.members.has_hung(name)))
        if len(self._ready) == 1:
            self._starting = sum(one.joining is not None for one in self._replicas.values())
        if len(self._ready) * _JOIN_BATCHES >= self._starting:
            self._admit_ready()

    def _admit_ready(self) -> None:
        """Let the replicas that are ready work, unless they were ended meanwhile."""
        events = [ready for ready in self._ready if ready.replica in self._replicas]
        self._ready = []
        for ready in events:
            self._replicas[ready.replica].joining = None
            self._events.put_nowait(ready)
        if events:
            first, *others = (ready.replica for ready in events)
            self._rebalance(ReplicaJoined(first, tuple(others)))

    def _hosts(self, name: str) -> list[str]:
        """Return the host of each process of a replica."""
        return [self.members.host(node) for node in self.members.place_of(name).nodes]

    def _explain(self, name: str, error: Exception) -> ZorayError:
        return self._transport.explain(error, f"replica {name}", self.members.hosts_of(name))

    def _why_lost(self, replica: Link, nodes: Sequence[str], error: Exception) -> str:
        """Say why a replica cannot go on, with the machine at fault if that is known."""
        name = replica.name
        if not nodes:
            return self._explain(name, error).what
        loss = self.members.describe_loss(name, nodes)
        if isinstance(error, replica.lost):  # the transport may know more, such as a lack of memory
            return f"{loss} ({self._transport.explain(error, f'replica {name}', 'that machine').what})"
        return loss

    def _cannot_join(self, name: str, error: ZorayError) -> None:
        hosts = self.members.hosts_of(name)
        text = error.what if error.advice is None else f"{error.what} ({error.advice})"
        self._journal.note_refusal(f"{name} on {hosts}: {text}")
        can_do_without = self._config.site_timeout is not None and not self.handshake.comparison.missing
        may_pass = (
            isinstance(error, ResourceError) or name in self.members.guests or self.members.may_work_elsewhere(name)
        )
        if self.handshake.first.done() or may_pass or can_do_without:
            self._journal.warn(f"replica {name} cannot join on {hosts}: {text}")
            self._replicas[name].refuse(error)
            self.end(name, text, fault=True)
        else:  # the model, the data or the configuration are wrong, so every replica would fail
            if not self._transport.is_local:
                error.where = f"{error.where or f'replica {name}'}, on {hosts}"
            self._fail(error)

    async def _work(
        self,
        replica: Link,
        items: tuple[Item, ...],
        commits: bytes,
        extent: Extent | None,
        earlier: asyncio.Task[None] | None,
    ) -> None:
        """Let a replica run items, and report the results after its `earlier` work's, unless it was ended meanwhile."""
        name = replica.name
        kind = items[0].kind
        under_way = self._under_way.setdefault(name, []) if name in self._replicas else []
        under_way.append((items, extent))
        try:
            with self.stalls.awaiting(replica, kind.name, f"the {items[0]}"):
                outcomes = await self._run_items(replica, items, commits, extent)
        except Exception as error:
            if name not in self._replicas or isinstance(error, replica.reported):
                return
            if isinstance(error, ProcessFailed):
                self._events.put_nowait(self._located(error.outcome))
                self.end(name, f"in the {error.outcome.item}, {error}", fault=True, nodes=error.nodes)
            else:
                nodes = replica.lost_nodes or self.members.silent_nodes_of(name)
                why = self._why_lost(replica, nodes, error).rstrip(".")
                running = shorten([f"the {item}" for item in under_way[0][0]])
                self.end(name, f"{why}. It was running {running}", fault=True, nodes=nodes)
            return
        if earlier is not None and not earlier.done() and replica.round_trip.is_short:
            await asyncio.wait([earlier])  # if one shard has failed there, these results are of shards out of step
        if name not in self._replicas:
            return
        under_way.remove((items, extent))
        self.failed_passes.note((outcome.item for outcome in outcomes if isinstance(outcome, Failed)), extent)
        for outcome in outcomes:
            event = replace(outcome, extent=extent) if isinstance(outcome, Reply) else self._located(outcome)
            self._events.put_nowait(event)
        if len(outcomes) < len(items):
            has_failed = any(isinstance(outcome, Failed) for outcome in outcomes)
            if not (has_failed and kind in self.handshake.replies[name].swept):  # a sweep fails as a whole
                self.end(name, "its guest runs no further items", fault=False)

    async def _run_items(
        self, replica: Link, items: tuple[Item, ...], commits: bytes, extent: Extent | None
    ) -> list[Reply | Failed]:
        """Return a replica's outcomes. Any error means that it cannot go on."""
        first, *further = replica.deal(items)[0]
        request_bytes = len(encode_request(first, b"", extent, further)) + len(commits)
        self._journal.exchanged(sent=request_bytes * len(replica.nodes))
        is_sweep = first.kind is Kind.EVAL and further and replica.round_trip.is_short
        cut = self.reducers.cut if self.reducers else None
        with replica.following_evaluation(len(items)) if is_sweep else nullcontext():
            outcomes, received = await replica.run_items(items, commits, extent, cut)
        self._journal.exchanged(received=received)
        is_last = self._last_work.get(replica.name) is asyncio.current_task()  # a report would wait behind the next
        if first.kind in (Kind.DIGEST, Kind.SNAPSHOT) and is_last and not replica.has_ended:
            await self._collect_report(replica)  # a run ends with these, and would miss the last warnings
        return outcomes

    def _located(self, failure: Failed) -> Failed:
        """Add to an item's error where it has happened, and whether there is another place."""
        name = failure.replica
        hosts = "" if self._transport.is_local else self.members.hosts_of(name)
        elsewhere = self.members.has_other_machine(name, self.members.devices_of(self.members.place_of(name)))
        return replace(failure, hosts=hosts, has_other_machine=elsewhere)

    async def _collect_report(self, replica: Link) -> None:
        """Write down a replica's report, or end the replica if that is malformed."""
        try:
            await collect_report(replica, self._journal)
        except (MalformedRecord, ValueError, OverflowError) as error:  # the metrics refuse some numbers
            self.end(replica.name, f"its report is malformed: {error!r}", fault=True)

    def _note_starting(self) -> None:
        """Tell the state machine whose replicas are starting. A check may need one of them."""
        places = self.members.everyone.items()
        starting = (name for name, one in places if one.phase is ReplicaPhase.STARTING and one.can_work)
        if (owners := frozenset(map(replica_owner, starting))) != self._starting_owners:
            self._starting_owners = owners
            self._events.put_nowait(messages.ReplicasStarting(owners))

    def _rebalance(self, event: MembershipEvent) -> None:
        silent = self.members.silent
        self.members, actions = rebalance(self.members, event, time.monotonic())
        self._count_processes()
        if isinstance(event, Stalled | ReplicaGone | NodesSeen):
            self._journal.exporter.count_sick(self.members)
        self.on_change()
        self._note_starting()
        for action in actions:
            match action:
                case Launch(name, node, others):
                    self._launch(name, (node, *others))
                case Leave(name):
                    self._events.put_nowait(messages.RemoveReplica(name))
                case Cancel(name, reason):
                    self.end(name, reason, fault=False)
                case Hold():
                    self._run(self._hold(action))
                case Abandon(name, reason):
                    if name in self._replicas and self._replicas[name].joining is not None:
                        self._journal.warn(f"replica {name} cannot join: {reason}")
                    self.end(name, reason, fault=True)
                case Note(text, is_warning=True):
                    self._journal.warn(text)
                case Note(text):
                    self._journal.say(text)
                case GiveUp(text):
                    self._give_up(text)
        if self.members.silent != silent:  # after the end of a dead machine's replicas, or they would seem to be back
            self._events.put_nowait(messages.MachinesSilent(self.members.silent))

    async def _hold(self, hold: Hold) -> None:
        """Let placeholders take the bad GPUs of a machine, and look at the room that they leave."""
        await self._transport.hold(hold.node, [gpu_of(device) for device in hold.gpus])
        await self._look_again()
        self._rebalance(GpusHeld(hold.node))

    def _count_processes(self) -> None:
        replaced = self.members.replaced()
        places = (place for name, place in self.members.everyone.items() if name not in replaced)
        self._journal.count_processes(sum(len(place.nodes) for place in places))
        before = self.workforce
        self.workforce = before.following(self.members, time.monotonic())
        if before.began is not None and before.workers != self.workforce.workers:
            self._events.put_nowait(messages.WorkersCounted(self.workforce.workers))

    def _launch(self, name: str, nodes: tuple[str, ...]) -> None:
        self._term.check()
        replica = self._transport.link(name, nodes, self._config, self._term)
        self._replicas[name] = replica
        replica.start()
        replica.joining = self._run(self._join(replica))
        self._journal.replica_changed(name, "started", hosts=self._hosts(name))

    def _give_up(self, text: str) -> None:
        text = self.failed_passes.explained(text)
        if self.handshake.first.done():
            advice = "see the log; if memory is short, set memory.max_tokens. Then resume: nothing is lost"
            self._fail(ResourceError(text, where=self._journal.folder.store.log_place, advice=advice))
        else:  # such a run leaves no folder behind
            self._fail(ResourceError(text, advice="fix the cause, and start the run again"))

    def _fail(self, error: ZorayError) -> None:
        """End the run with an error."""
        if self.handshake.first.done():
            self._events.put_nowait(error)
        else:
            self.handshake.first.set_exception(error)

    def _run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Do something beside the training loop. An error that it does not expect ends the run."""
        return self._tasks.start(work, lambda error: self._fail(self._transport.explain(error, "the coordinator")))


async def collect_report(replica: Link, journal: Journal) -> None:
    """Write down how much memory a replica uses, what its transfers have cost, its warnings, and its completions.

    Raises:
        MalformedRecord: The replica has sent something else.
    """
    try:
        rounds = await replica.reports()
    except replica.lost:
        return  # its next reply shows that
    except MalformedRecord:
        raise
    except (ZorayError, UnexpectedError) as error:
        journal.warn(explained(error, f"the report of replica {replica.name}").what)
        return
    for reports in rounds:
        sizes = {kind: sum(report.memory.get(kind, 0) for report in reports) for kind in reports[0].memory}
        journal.gathered(sizes.pop(GATHERED, 0))
        journal.transferred([report.transfers for report in reports if report.transfers], replica.config)
        journal.exporter.memory(replica.name, sizes, [report.memory for report in reports])
        for report in reports:
            journal.warn(*report.warnings)  # each shard uploads its own part of a snapshot
            if report.completions is not None:
                journal.record_completions(report.completions)
