"""Which replicas are started where, and which leave."""

from __future__ import annotations

import random
import re
from dataclasses import dataclass, field

import pytest

from actors.membership.machine_record import Avoid
from actors.membership.messages import (
    Cancel,
    GiveUp,
    Launch,
    Leave,
    MachinesChecked,
    MembershipAction,
    MembershipEvent,
    NodesSeen,
    Note,
    ReplicaGone,
    ReplicaJoined,
    ScaleRequested,
    StepCommitted,
)
from actors.membership.rebalancing import check_target, rebalance
from actors.membership.roster import Membership, NodeView, ReplicaPhase
from actors.protocol.handover import Handover
from zoray.errors import ConfigError


@dataclass
class Run:
    """The membership of a run with a clock; `machines` are their free places."""

    state: Membership
    now: float = 0.0
    notes: list[str] = field(default_factory=list)

    def feed(self, event: MembershipEvent) -> list[MembershipAction]:
        before = repr(self.state)
        after, actions = rebalance(self.state, event, self.now)
        assert repr(self.state) == before, "rebalance changed the state it was given"
        self.state = after
        self.notes += [action.text for action in actions if isinstance(action, Note)]
        return [action for action in actions if not isinstance(action, Note)]

    def see(self, now: float, draining: str = "", **room: int) -> list[MembershipAction]:
        self.now = now
        return self.feed(NodesSeen(tuple(NodeView(node, free, node == draining) for node, free in room.items()), now))

    def fail(self, name: str, reason: str = "out of memory") -> list[MembershipAction]:
        return self.feed(ReplicaGone(name, reason, fault=True))

    def join(self, *names: str) -> list[MembershipAction]:
        return [action for name in names for action in self.feed(ReplicaJoined(name))]


def test_replicas_start_where_the_most_room_is_and_never_where_there_is_none() -> None:
    run = Run(Membership(5))
    assert run.see(0, a=1, b=3) == [Launch("r0", "b"), Launch("r1", "b"), Launch("r2", "a"), Launch("r3", "b")]
    # A view of the machines from before these replicas were started does not know of them.
    run.now = 1.0
    assert run.feed(NodesSeen((NodeView("a", 1), NodeView("b", 3)), at=0.0)) == []
    assert run.see(2, a=0, b=0, c=2) == [Launch("r4", "c")]


def cut_off():
    """A run whose replica r0 cannot be reached, and has the successor r1."""
    run = Run(Membership(1))
    run.see(0, a=4)
    run.join("r0")
    assert run.feed(MachinesChecked({"a": False})) == [] and run.state.replaced() == []
    assert run.see(1, a=3, b=1) == [Launch("r1", "b")] and run.state.replaced() == ["r0"]
    return run


def test_a_replica_that_cannot_be_reached_gets_one_successor_on_another_machine():
    run = cut_off()
    assert run.join("r1") == run.fail("r0") == run.see(2, b=1) == run.feed(MachinesChecked({"a": True})) == []
    assert list(run.state.replicas) == ["r1"]


def test_the_successor_ends_if_the_replica_replies_again():
    assert cut_off().feed(MachinesChecked({"a": True})) == [Cancel("r1")]
    run = cut_off()
    run.join("r1")
    assert run.feed(MachinesChecked({"a": True})) == [Leave("r1")]


def test_a_takeover_keeps_the_successor_unless_the_replica_has_replied():
    run = cut_off()
    handover = Handover(1).with_members(run.state)
    assert list(handover.members(1, run.now).replicas) == ["r1"]
    run.feed(MachinesChecked({"a": True}))
    assert list(handover.with_members(run.state).members(1, run.now).replicas) == ["r0"]


def test_scaling_down_ends_starting_replicas_first_then_the_newest() -> None:
    run = Run(Membership(4))
    run.see(0, a=4)
    run.join("r2")
    run.now = 1.0
    run.join("r0", "r1")
    assert run.feed(ScaleRequested(1)) == [Cancel("r3"), Leave("r1"), Leave("r0")]
    assert run.feed(ReplicaGone("r1", "it left", fault=False)) == []
    assert run.feed(ScaleRequested(2)) == [Launch("r4", "a")]
    with pytest.raises(ConfigError, match="cannot have 0 replicas"):
        check_target(0)


def test_replicas_leave_a_machine_that_is_about_to_be_taken_away() -> None:
    run = Run(Membership(2))
    run.see(0, a=2)
    run.join("r0")
    assert run.see(1, a=0, b=2, draining="a") == [Leave("r0"), Cancel("r1"), Launch("r2", "b"), Launch("r3", "b")]
    assert any("machine a" in note and "r0, r1" in note for note in run.notes)


def test_machine_where_replicas_keep_failing_gets_them_ever_more_rarely() -> None:
    run = Run(Membership(3))
    run.see(0, good=1)
    run.join("r0")
    launched = []
    for second in range(300):
        run.see(second, good=0, bad=9)
        for name in [name for name, place in run.state.replicas.items() if place.node == "bad"]:
            run.fail(name)
        launched.append(run.state.launched)
    assert launched[200] < launched[299] < 15, "it is tried rarely, but for ever"
    assert " 60 s" in run.notes[-1] and "out of memory" in run.notes[-1]
    assert not run.state.over, "a replica that works keeps the run alive"


def test_machine_recovers_when_a_replica_has_worked_there() -> None:
    run = Run(Membership(2))
    run.see(0, a=9)
    run.fail("r0")
    run.fail("r2")
    assert run.see(0.5, a=9) == [] == run.see(5, a=9), "one at a time"
    assert run.join("r1") == [Launch("r3", "a")]
    run.join("r3")
    run.see(14, a=9)
    assert "a" in run.state.failing
    run.see(15, a=9)
    assert not run.state.failing["a"].failures


def test_replicas_that_fail_together_count_as_one_failure() -> None:
    run = Run(Membership(8))
    run.see(0, a=8)
    run.join(*run.state.replicas)
    run.now = 100.0
    run.see(100, a=8)
    started = [action for name in list(run.state.replicas) for action in run.fail(name)]
    assert started == [Launch(f"r{8 + index}", "a") for index in range(8)] and not run.notes


def play(seed: int, lifetime: float, steps: bool) -> Run:
    """Ten minutes of a run whose replicas live about `lifetime` seconds, on three machines."""
    rng, run, ends = random.Random(seed), Run(Membership(4)), dict[str, float]()
    for tick in range(6000):
        run.now = tick / 10
        for name, end in list(ends.items()):
            if run.now >= end:
                del ends[name]
                run.fail(name)
        if tick % 10 == 0:
            used = [place.node for place in run.state.replicas.values()]
            run.see(run.now, **{node: 2 - used.count(node) for node in "abc"})
        if steps and tick % 100 == 0:
            run.feed(StepCommitted())
        for name, place in run.state.replicas.items():
            ends.setdefault(name, run.now + 2.0 + rng.expovariate(1 / lifetime))
            if place.phase is ReplicaPhase.STARTING and run.now >= place.started + 2.0:
                run.join(name)
    return run


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("lifetime", [0.1, 5.0, 30.0])
def test_run_ends_if_replicas_die_before_they_can_finish_a_step(lifetime: float) -> None:
    for seed in range(2):
        assert play(seed, lifetime, steps=False).state.over
        assert not play(seed, lifetime, steps=True).state.over


def test_a_failure_is_the_machine_s_only_if_another_one_may_do_better() -> None:
    run = Run(Membership(2))
    run.see(0, a=2)
    assert not run.state.may_work_elsewhere("r0")
    run.see(1, a=0, b=0)
    assert not run.state.may_work_elsewhere("r0"), "b is full"
    run.see(2, a=0, b=1)
    assert run.state.may_work_elsewhere("r0")
    assert run.fail("r0") == [Launch("r2", "b")]
    run.see(3, a=1, b=0)
    assert run.state.may_work_elsewhere("r1"), "b has not failed yet"
    assert not run.state.may_work_elsewhere("r2"), "both have"


def test_end_of_a_run_says_why() -> None:
    run = Run(Membership(1))
    actions = list[MembershipAction]()
    while not actions or not isinstance(actions[-1], GiveUp):
        run.see(run.now + 1, a=1)
        actions = [action for name in list(run.state.replicas) for action in run.fail(name, "no such device")]
    assert 180 <= run.now < 300
    (end,) = actions
    assert isinstance(end, GiveUp)
    assert re.findall(r"\d+", end.text) == ["10"] and "no such device" in end.text
    assert run.feed(ScaleRequested(3)) == []


@pytest.mark.parametrize(("rooms", "machines"), [((2, 4, 3), "bbbb"), ((2, 1, 3), "ccca"), ((1, 1, 1), "")])
def test_shards_are_packed_where_they_can_be_and_spread_where_they_must(rooms, machines):
    seen = NodesSeen(tuple(NodeView(node, room) for node, room in zip("abc", rooms, strict=True)), 0.0)
    state, _ = rebalance(Membership(1, shards=4), seen, 1.0)
    assert "".join(node for place in state.replicas.values() for node in place.nodes) == machines


def test_notes_name_a_machine_by_its_host_also_after_its_death() -> None:
    node = "3f" * 28
    run = Run(Membership(1))
    run.feed(NodesSeen((NodeView(node, 2, host="worker-x7"),), 0.0))
    run.feed(NodesSeen((), 0.0))
    assert run.state.hosts_of("r0") == "worker-x7"
    run.feed(Avoid((node,)))
    assert len(run.notes) == 1 and "worker-x7" in run.notes[0] and node[:8] not in run.notes[0]
    run.fail("r0")
    run.feed(NodesSeen((), 0.0))
    assert run.state.hosts == {}


@pytest.mark.parametrize(
    ("new_memory", "seconds", "leaving"),
    [
        (False, (), "r1"),
        (False, (("r0", 1.1), ("r1", 1.0)), "r1"),
        (False, (("r0", 2.0), ("r1", 1.0)), "r0"),
        (True, (("r0", 1.0), ("r1", 2.0)), "r0"),
    ],
)
def test_outdated_replicas_leave_first_and_then_slow_ones(new_memory: bool, seconds: tuple, leaving: str) -> None:
    run = Run(Membership(1))
    run.see(0, a=4)
    run.join("r0")
    run.feed(ScaleRequested(2, outdates=new_memory))
    run.see(1, a=3)
    run.now = 2
    run.join("r1")
    assert run.feed(ScaleRequested(1, seconds=seconds)) == [Leave(leaving)]
