"""Takes a replica from the start of its processes to its first pass, and decides what it means if that fails.

`handshake` has the requests that a replica gets on the way.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Protocol

from actors.fleet.failed_passes import FailedPasses
from actors.fleet.handshake import Handshake
from actors.fleet.stalls import Stalls
from actors.membership.messages import (
    GpusTold,
    MembershipEvent,
    NodesSeen,
    ReplicaJoined,
)
from actors.membership.names import replica_owner
from actors.membership.roster import Membership
from actors.metrics.journal import Journal
from actors.protocol import messages
from actors.protocol.handover import Handover
from actors.protocol.messages import Event
from actors.transport.base import Transport
from actors.transport.link import Link, RoomTaken, Stage
from actors.transport.records import NameGpus
from zoray.errors import ResourceError, ZorayError, shorten
from zoray.schema import RunConfig

_JOIN_BATCHES = 16
"""Ready replicas join together once they are 1 in this many of those that start, or at the next look at the machines.

Each join looks at all replicas, so a thousand that join one by one would cost a million looks.
"""


class Joined(Protocol):
    """What `Joining` needs of the fleet. `actors.fleet.fleet.Fleet` describes each member."""

    config: RunConfig
    journal: Journal
    events: asyncio.Queue[Event | ZorayError]
    transport: Transport
    members: Membership
    links: dict[str, Link]

    def rebalance(self, event: MembershipEvent) -> None: ...

    def end(self, name: str, reason: str, *, fault: bool) -> None: ...

    def fail(self, error: ZorayError) -> None: ...


class Joining:
    """The replicas of a fleet that do not work yet.

    Attributes:
        lost_races: Number of replicas that could not start, because other work on the cluster took their room.
    """

    def __init__(self, fleet: Joined, handshake: Handshake, stalls: Stalls, failed_passes: FailedPasses) -> None:
        self.lost_races = 0
        self._fleet = fleet
        self._handshake = handshake
        self._stalls = stalls
        self._failed_passes = failed_passes
        self._ready: list[messages.ReplicaReady] = []
        self._starting = 0  # replicas that had not joined when the first of `_ready` was ready

    @property
    def activity(self) -> str:
        """Say what the replica that is nearest to joining does."""
        away = sorted(set(self._handshake.comparison.missing) - set(map(replica_owner, self._fleet.links)))
        if away and (self._fleet.members.nodes or not self._fleet.members.owners):
            return f"waiting for site {shorten(away)}: a new run needs a machine of each"
        joining = [replica for replica in self._fleet.links.values() if replica.joining is not None]
        # Among the replicas in one stage, one that tells of its progress comes last, and wins.
        joining.sort(key=lambda replica: replica.activity != replica.stage.value)
        stages = {replica.stage: replica.activity for replica in joining}
        waiting = "waiting for a machine with room" if self._fleet.members.nodes else Stage.STARTING.value
        if not self._fleet.members.owners:
            waiting = "waiting for guests"
        if self._fleet.journal.progress.refusal:
            waiting = "a replica could not join"
        return next((stages[stage] for stage in reversed(Stage) if stage in stages), waiting)

    async def join(self, replica: Link, handover: Handover | None = None) -> None:
        """Bring a new or an adopted replica to the run's step. The run goes on meanwhile."""
        name = replica.name
        worked = handover is not None and name not in handover.joining
        try:
            if handover is None:
                await replica.reach(Stage.STARTING, replica.claim())
            else:
                with self._stalls.awaiting(replica, "adoption", "a request of the last coordinator"):
                    await replica.reach(Stage.LOADING, replica.claim())
            if replica.config.gpus_per_replica and name in self._fleet.members.replicas:
                gpus = await replica.reach(Stage.STARTING, replica.ask(NameGpus()))
                self._fleet.rebalance(GpusTold(name, tuple(map(tuple, gpus))))
                if replica.has_ended:
                    return
            step = await self._handshake.bring_in(replica)
            if name in self._fleet.members.replicas:
                with self._stalls.awaiting(replica, "examples", "listing the examples of a pass"):
                    await self._failed_passes.ask(replica)
        except RoomTaken:
            # Until the next look at the machines, these count as full.
            full = tuple(
                replace(view, room=0) if view.node in replica.nodes else view for view in self._fleet.members.nodes
            )
            self._fleet.rebalance(NodesSeen(full, self._fleet.members.seen))
            self.lost_races += 1
            self._fleet.end(name, "other work on the cluster took its CPUs or GPUs first", fault=False)
            return
        except Exception as error:
            if not isinstance(error, replica.reported):
                self._cannot_join(name, error)
            return
        if replica.has_ended:  # it was stuck until its last reply, and its successor has joined meanwhile
            return
        self._fleet.journal.note_refusal("")
        hosts = self._fleet.members.hosts_of(name)
        arrives = "is adopted by the new coordinator" if worked else "joins"
        self._fleet.journal.say(f"replica {name} {arrives} with the weights of step {step}, on {hosts}")
        self._fleet.journal.replica_changed(name, "joined", hosts=[*map(self._fleet.members.host, replica.nodes)])
        self._note_ready(replica, step, proven=handover is not None and name in handover.proven)

    async def rejoin(self, replica: Link, reason: str) -> None:
        """Bring a replica to the step to which the run has gone back, or replace it."""
        name = replica.name
        if replica.last_work is not None:
            await asyncio.wait([replica.last_work])  # its replies are stale, and must come before it is ready
        try:
            step = await self._handshake.bring_back(replica)
        except Exception as error:
            self._cannot_join(name, error)
            return
        if step is None:
            self._fleet.end(name, reason, fault=False)
        else:
            self._fleet.journal.say(f"replica {name} keeps its base model, and goes on with the weights of step {step}")
            self._note_ready(replica, step, proven=False)

    def _note_ready(self, replica: Link, step: int, proven: bool) -> None:
        name = replica.name
        reply = self._handshake.replies[name]
        stages = len(replica.nodes) if reply.runs_jointly else 1
        width = len(replica.nodes) // stages
        ready = messages.ReplicaReady(name, step, width, replica.nodes, proven, reply.swept, reply.platform, stages)
        devices = self._fleet.members.devices_of(self._fleet.members.place_of(name))
        self._ready.append(replace(ready, devices=devices, is_on_trial=self._fleet.members.has_hung(name)))
        if len(self._ready) == 1:
            self._starting = sum(one.joining is not None for one in self._fleet.links.values())
        if len(self._ready) * _JOIN_BATCHES >= self._starting:
            self.admit_ready()

    def admit_ready(self) -> None:
        """Let the replicas that are ready work, unless they were ended meanwhile."""
        events = [ready for ready in self._ready if ready.replica in self._fleet.links]
        self._ready = []
        for ready in events:
            self._fleet.links[ready.replica].joining = None
            self._fleet.events.put_nowait(ready)
        if events:
            first, *others = (ready.replica for ready in events)
            self._fleet.rebalance(ReplicaJoined(first, tuple(others)))

    def _cannot_join(self, name: str, cause: Exception) -> None:
        """End a replica that has failed to join, or the run if every replica would fail alike."""
        hosts = self._fleet.members.hosts_of(name)
        error = self._fleet.transport.explain(cause, f"replica {name}", hosts)
        text = error.what if error.advice is None else f"{error.what} ({error.advice})"
        self._fleet.journal.note_refusal(f"{name} on {hosts}: {text}")
        can_do_without = self._fleet.config.site_timeout is not None and not self._handshake.comparison.missing
        may_pass = (
            isinstance(error, ResourceError)
            or name in self._fleet.members.guests
            or self._fleet.members.may_work_elsewhere(name)
        )
        if self._handshake.first.done() or may_pass or can_do_without:
            self._fleet.journal.warn(f"replica {name} cannot join on {hosts}: {text}")
            self._fleet.links[name].refuse(error)
            self._fleet.end(name, text, fault=True)
        else:  # the model, the data or the configuration are wrong, so every replica would fail
            if not self._fleet.transport.is_local:
                error.where = f"{error.where or f'replica {name}'}, on {hosts}"
            self._fleet.fail(error)
