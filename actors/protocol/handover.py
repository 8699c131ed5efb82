"""What a coordinator leaves for its successor, besides the ledger."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from actors.membership.machine_record import FailingMachine
from actors.membership.roster import Membership, Placement, ReplicaPhase
from actors.protocol.messages import Counters
from actors.protocol.state import Dispute, State, Unchecked


@dataclass(frozen=True, slots=True)
class Handover:
    """The replicas, and what is known of them. It may be one commit behind the ledger.

    The next coordinator *adopts* these replicas: they keep their processes and their weights.

    Attributes:
        target, launched, avoided, failing, machines: Copies from `Membership`.
        replicas: For each replica, the machine of each of its processes.
        devices: Those of each replica that has joined.
        joining, leaving: Replicas that have not worked yet, and those that were asked to end or were replaced.
        proven: Replicas whose digest has agreed with another's.
        unproven, unchecked, rounds_unchecked, counters, step, stopping: Copies from `State`.
        distrusted, furthest, setbacks, disputes, self_checked: Copies from `State`.
        disputed: The replicas' digests at `step` if they differ, and otherwise empty.
    """

    target: int
    launched: int = 0
    avoided: tuple[str, ...] = ()
    replicas: dict[str, tuple[str, ...]] = field(default_factory=dict)
    joining: tuple[str, ...] = ()
    leaving: tuple[str, ...] = ()
    proven: tuple[str, ...] = ()
    unproven: dict[str, int] = field(default_factory=dict)
    unchecked: dict[str, Unchecked] = field(default_factory=dict)
    rounds_unchecked: int = 0
    counters: Counters = field(default_factory=Counters)
    step: int = 0
    disputed: dict[str, int] = field(default_factory=dict)
    stopping: bool = False
    failing: dict[str, FailingMachine] = field(default_factory=dict)
    machines: dict[str, str] = field(default_factory=dict)
    devices: dict[str, tuple[str, ...]] = field(default_factory=dict)
    distrusted: tuple[str, ...] = ()
    furthest: int = 0
    setbacks: int = 0
    disputes: dict[str, Dispute] = field(default_factory=dict)
    self_checked: dict[str, int] = field(default_factory=dict)

    def with_members(self, members: Membership) -> Handover:
        """Return a copy with the current replicas. One that has worked and is being adopted is not `joining`."""
        starting = [name for name, place in members.replicas.items() if place.phase is ReplicaPhase.STARTING]
        leaving = [name for name, place in members.replicas.items() if place.phase is ReplicaPhase.LEAVING]
        worked = self.replicas.keys() - set(self.joining)
        return replace(
            self,
            target=members.target,
            launched=members.launched,
            avoided=tuple(sorted(members.avoided)),
            failing=members.failing,
            machines=dict(members.machines),
            replicas={name: place.nodes for name, place in members.replicas.items()},
            joining=tuple(name for name in starting if name not in worked),
            leaving=(*leaving, *members.replaced()),
        )

    def with_state(self, state: State) -> Handover:
        """Return a copy with what the state machine knows now."""
        awaited = (name for name in self.proven if name in state.expected)
        released = (name for name in self.replicas if name in state.machines and name not in state.members)
        return replace(
            self,
            leaving=tuple(sorted({*self.leaving, *released})),
            step=state.step,
            disputed=state.disputed_digests,
            proven=(*awaited, *(name for name, member in state.members.items() if member.proven)),
            unproven=state.unproven,
            unchecked=state.unchecked,
            rounds_unchecked=state.rounds_unchecked,
            counters=state.counters,
            devices={name: self.devices[name] for name in self.replicas if name in self.devices} | dict(state.devices),
            distrusted=tuple(sorted(state.distrusted)),
            furthest=state.furthest,
            setbacks=state.setbacks,
            disputes=state.disputes,
            self_checked=state.self_checked,
        )

    def members(self, shards: int, now: float) -> Membership:
        """Return the successor's membership. The replicas count as starting until they are adopted."""
        places = {
            name: Placement(nodes[0], ReplicaPhase.STARTING, now, now, nodes[1:])
            for name, nodes in self.replicas.items()
            if name not in self.leaving
        }
        return Membership(
            self.target,
            places,
            failing={device: record.restarted(now) for device, record in self.failing.items()},
            launched=self.launched,
            shards=shards,
            avoided=frozenset(self.avoided),
            machines=self.machines,
        )

    def continued(self, state: State) -> State:
        """Return the successor's first state: `state`, which comes from the ledger, with what this handover adds."""
        state = state.copy()
        # Any replica may have taken part in the last commit, and the ledger may have been cut since.
        last = max(0, state.step - 1)
        state.unproven |= {name: min(last, self.unproven.get(name, last)) for name in (*self.replicas, *self.unproven)}
        if self.disputed and self.step == state.step:
            state.digests = dict(self.disputed)
            state.comparing = True
            state.comparing_all = True
        state.expected = frozenset(self.replicas.keys() - {*self.joining, *self.leaving})
        if state.settings.check_share:
            devices = {name: self.devices.get(name) or nodes for name, nodes in self.replicas.items()}
            unchecked = {name: Unchecked(last, own) for name, own in devices.items()} | self.unchecked
            state.unchecked |= {name: Unchecked(min(last, since), nodes) for name, (since, nodes) in unchecked.items()}
        state.rounds_unchecked = self.rounds_unchecked
        state.distrusted = frozenset(self.distrusted)
        state.furthest = self.furthest
        state.setbacks = self.setbacks
        state.disputes |= self.disputes
        state.self_checked |= {device: since for device, since in self.self_checked.items() if since < state.step}
        state.counters = replace(self.counters, takeovers=self.counters.takeovers + 1)
        return state
