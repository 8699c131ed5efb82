"""Which processes `grow: replicas` follows, and what the state machine makes of their number."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.membership.messages import (
    MachinesChecked,
    MembershipEvent,
    NodesSeen,
    ReplicaGone,
    ReplicaJoined,
    ScaleRequested,
)
from actors.membership.names import replica_name
from actors.membership.rebalancing import has_room, rebalance
from actors.membership.roster import Membership, NodeView
from actors.protocol import messages as m
from actors.protocol.opening import initial_state
from actors.protocol.passes_per_step import GRACE_PERIOD, Workforce
from actors.protocol.state_machine import transition
from tests.support.simulation.growth import growing
from zoray.step.records import Kind


class Cluster:
    """Machines with room for one process each, and a run that has begun with `target` replicas on them."""

    def __init__(self, target: int, machines: int = 16, shards: int = 1, sites: tuple[str, ...] = ()) -> None:
        self.members = Membership(target, shards=shards, sites=sites)
        self.machines = [f"m{number}" for number in range(machines)]
        self.workforce = Workforce()
        self.now = 0.0
        self.wait(1.0)
        self.wait(1.0)
        self.workforce = Workforce(self.workforce.workers, began=self.now)

    @property
    def workers(self) -> int:
        return self.workforce.workers[""]

    def feed(self, event: MembershipEvent) -> None:
        self.members, _ = rebalance(self.members, event, self.now)
        self.workforce = self.workforce.following(self.members, self.now)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        used = {node for place in self.members.replicas.values() for node in place.nodes}
        views = (NodeView(node, node not in used, sites=self.members.sites) for node in self.machines)
        self.feed(NodesSeen(tuple(views), self.now))

    def join(self, *names: str) -> Cluster:
        for name in names or tuple(self.members.replicas):
            self.feed(ReplicaJoined(name))
        return self

    def kill(self, name: str, with_machine: bool = False) -> None:
        if with_machine:
            self.machines.remove(self.members.replicas[name].node)
        self.feed(ReplicaGone(name, "killed", fault=True))
        self.wait(1.0)


def test_a_new_run_counts_the_replicas_that_have_a_machine():
    assert Cluster(4).workers == 4
    assert Cluster(16, machines=3).workers == 3
    assert Cluster(3, shards=4).workers == 12
    assert Cluster(2, machines=3, sites=("x", "y")).workforce.workers == {"x": 2, "y": 1}


def test_a_replica_counts_once_it_works_and_no_longer_once_it_is_asked_to_leave():
    cluster = Cluster(2).join()
    cluster.feed(ScaleRequested(5))
    assert cluster.workers == 2
    assert cluster.join("r2").workers == 3
    assert cluster.join().workers == 5
    cluster.feed(ScaleRequested(1))
    assert cluster.workers == 1 and len(cluster.members.replicas) == 5


def test_a_successor_counts_only_once_it_works():
    cluster = Cluster(4).join()
    cluster.wait(1.0)
    cluster.kill("r1")
    assert cluster.workers == 3
    assert cluster.join().workers == 4


def test_a_lost_or_silent_machine_stops_counting_at_once():
    cluster = Cluster(5, machines=5).join()
    cluster.kill("r0", with_machine=True)
    assert cluster.workers == 4
    for answers, workers in [(False, 3), (True, 4)]:
        cluster.feed(MachinesChecked({cluster.members.replicas["r1"].node: answers}))
        assert cluster.workers == workers


def test_the_first_replicas_count_while_they_start_but_not_forever():
    cluster = Cluster(4).join("r0")
    assert cluster.workers == 4
    cluster.wait(GRACE_PERIOD)
    assert cluster.workers == 1


def test_replicas_that_never_get_to_work_stop_counting():
    cluster = Cluster(2, machines=2).join("r0")
    for _ in range(12):
        cluster.kill(list(cluster.members.replicas)[-1])
        cluster.wait(60)
    assert cluster.workers == 1 and len(cluster.members.replicas) == 2


def test_a_straggler_and_its_successor_count_once():
    cluster = Cluster(3).join()
    cluster.feed(MachinesChecked({cluster.members.replicas["r0"].node: False}))
    assert cluster.join().workers == 3 and len(cluster.members.staying()) == 4
    cluster.feed(MachinesChecked({cluster.members.replicas["r0"].node: True}))
    assert cluster.workers == 3


def test_there_is_room_only_while_one_more_replica_would_have_a_machine():
    cluster = Cluster(2, machines=3)
    assert has_room(cluster.members, cluster.now)
    cluster.feed(ScaleRequested(3))
    assert not has_room(cluster.members, cluster.now)


class Run:
    """The state machine, with one replica for each owner. They reply in the order in which they were asked."""

    def __init__(self, workers: dict[str, int], site_timeout: float | None = None, **keys) -> None:
        self.problem = growing(**{"grow": "replicas", "max_steps": 100, **keys})
        settings = replace(self.problem.settings, site_timeout=site_timeout)
        self.state = initial_state(settings, 0, bytes(32), workers=workers)
        self.pending = []
        self.paces = [None]
        self.now = 0.0
        for owner in workers:
            self.feed(m.ReplicaReady(replica_name(0, owner), 0))

    @property
    def size(self) -> int:
        return self.state.extent.size if self.state.extent else self.problem.pacing.first.size

    def feed(self, event: m.Event) -> None:
        self.state, actions = transition(self.state, event, self.now)
        for action in actions:
            if isinstance(action, m.AppendCommit):
                self.paces.append(action.commit.pace)
                self.pending.append(m.CommitDurable(action.commit.step))
            elif isinstance(action, m.Assign):
                (item,) = action.items
                self.pending.append(m.Reply(action.replica, item, self.problem.run(1.0, item, action.extent)))

    def step(self) -> int:
        """Commit the step in progress, and return the size of the next."""
        step = self.state.step
        while self.state.step == step:
            self.feed(self.pending.pop(0))
        return self.size


def test_workers_and_the_users_switch_take_effect_at_the_next_step():
    run = Run({"": 4}, grow=None)
    run.feed(m.GrowthRequested("replicas"))
    assert (run.size, run.step()) == (2, 4)
    run.feed(m.WorkersCounted({"": 7}))
    assert (run.size, run.step()) == (4, 7)
    run.feed(m.GrowthRequested(None))
    assert (run.size, run.step()) == (7, 2)


def test_the_batch_follows_the_smallest_site_that_takes_part():
    run = Run({"x": 3, "y": 5}, site_timeout=10.0, sites="xy")
    assert run.step() == 3 and len(run.state.settings.committer.passes) == 6
    run.feed(m.ReplicaLost("r0@x", "killed"))
    run.now = 11.0
    assert run.step() == 5
    run.feed(m.ReplicaReady("r1@x", 2))
    assert run.step() == 3


def test_a_pass_of_a_larger_step_may_come_after_a_stop_or_a_step_late():
    for stops in (False, True):
        run = Run({"": 2})
        run.feed(m.WorkersCounted({"": 6}))
        run.step()
        item = m.Item(Kind.PASS, 1, 5)
        late = m.Reply("r0", item, run.problem.run(1.0, item, run.state.extent))
        run.feed(m.WorkersCounted({"": 2}))
        if stops:
            run.feed(m.StopRequested())
        else:
            run.step()
        run.feed(late)
        assert "r0" in run.state.members and not run.state.counters.failed


@pytest.mark.parametrize(
    ("before", "target", "machines", "after"),
    [(6, 6, 1, 6), (3, 16, 16, 3), (4, 4, 1, 4), (6, 5, 5, 5)],
    ids=["machines come late", "more are wanted", "at the first size", "fewer are wanted"],
)
def test_a_resumed_run_begins_with_the_workers_of_its_last_step(before, target, machines, after):
    run = Run({"": before}, first=4 if before == 4 else 2)
    run.step()
    run.step()
    cluster = Cluster(target, machines)
    workers = cluster.workforce.first_workers(cluster.members, run.problem.pacing, 2, run.paces[2], run.paces[1])
    assert workers == {"": after}
