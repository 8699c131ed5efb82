"""The state machine with three sites, whose replicas join, die, hang and lie on a simulated clock."""

from __future__ import annotations

import itertools
import random

import pytest

from actors.coordinator.settings import protocol_settings
from actors.membership.names import replica_owner
from actors.protocol import messages as m
from actors.protocol.attendance import attendance, awaited_sites
from actors.protocol.opening import initial_state
from actors.protocol.state_machine import transition
from zoray.ledger.evaluation import Evaluation
from zoray.schema import RunConfig
from zoray.step.records import Kind, PassResult, Step

SITES = ["a", "b", "c"]
STEPS = 6


def result_of(step: int, part: int, sign: int = 1) -> PassResult:
    return PassResult((sign * 127, 5 * part + step), 1.0 + part, 1.0, curvature=50.0)


class World:
    """Replicas that reply after `seconds[site]` at most, unless they are `hanging`."""

    def __init__(self, replicas: str, seed: int = 0, **keys) -> None:
        sites = {site: {"train": "x", "eval": "y"} for site in SITES}
        keys |= {"model": "m", "task": {"kind": "causal_lm"}, "sites": sites, "max_steps": STEPS, "directions": 4}
        keys.setdefault("method", "curvature")
        header = {"sites": {site: {"rows": rows} for rows, site in enumerate(SITES, start=1)}}
        self.state = initial_state(protocol_settings(RunConfig.model_validate(keys), 0, header), 0, bytes(32))
        self.rng = random.Random(seed)
        self.now = 0
        self.seconds = dict.fromkeys(SITES, 2)
        self.hanging = set()
        self.liars = set()
        self.pending = []
        self.actions = []
        self._numbers = itertools.count()
        for site in replicas:
            self.join(site)

    def join(self, site: str) -> None:
        name = f"r{next(self._numbers)}@{site}"
        self.feed(m.ReplicaReady(name, 0, nodes=(name,)))

    def feed(self, event: m.Event) -> None:
        self.state, actions = transition(self.state, event, self.now)
        self.actions += actions
        for action in actions:
            if isinstance(action, m.AppendCommit):
                self.pending.append((self.now, m.CommitDurable(action.commit.step)))
            elif isinstance(action, m.Assign) and action.replica in self.hanging:  # as the fleet would find
                self.pending.append((self.now + 20, m.ReplicaStuck(action.replica)))
                self.pending.append((self.now + 120, m.ReplicaLost(action.replica, "it was stuck")))
            elif isinstance(action, m.Assign):
                (item,) = action.items
                due = self.now + self.rng.uniform(0.4, 1) * self.seconds[replica_owner(action.replica)]
                self.pending.append((due, m.Reply(action.replica, item, self.payload(action.replica, item))))

    def payload(self, replica: str, item: m.Item) -> m.Payload:
        if item.kind is Kind.PASS:
            assert replica_owner(replica) == SITES[item.part // 2]
            return result_of(item.step, item.part, -1 if replica in self.liars else 1)
        if item.kind is Kind.EVAL:
            assert replica_owner(replica) == SITES[item.part]
            return Evaluation(1.0, 1.0, 10**item.part, 0)
        return m.DigestValue(item.step)

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            due = [event for at, event in self.pending if at <= self.now]
            self.pending = [(at, event) for at, event in self.pending if at > self.now]
            for event in (*due, m.Tick()):
                self.feed(event)

    def all(self, kind: type) -> list:
        return [action for action in self.actions if isinstance(action, kind)]

    def finish(self) -> list[list[str]]:
        """Run to the end, check that each commit follows from the sites that it names, and return these."""
        self.run(4000)
        assert [finish.reason for finish in self.all(m.Finish)] == ["done"]
        commits = [action.commit for action in self.all(m.AppendCommit)]
        state = ()
        for step, commit in enumerate(commits):
            present = attendance(commit, SITES)
            results = [result_of(step, part) if SITES[part // 2] in present else None for part in range(6)]
            rate = self.state.settings.learning_rate(step)
            sites = self.state.settings.committer
            assert (
                commit
                == sites.commit(Step(step, learning_rate=rate, previous=commit.previous, state=state), results).commit
            )
            state = commit.method_state
        return [attendance(commit, SITES) for commit in commits]


@pytest.mark.every(6)
@pytest.mark.slow
@pytest.mark.parametrize("timeout", [None, 2.0])
@pytest.mark.parametrize(
    ("seeds", "delay"),
    [(10, 0), *(pytest.param(*case, marks=pytest.mark.slow) for case in [(100, 0), (25, 1), (25, 2)])],
)
def test_the_ledger_depends_only_on_which_sites_took_part(timeout, seeds, delay):
    sizes = set()
    for seed in range(seeds):
        world = World("abc", seed, site_timeout=timeout, check_share=0.5, delay=delay, trainable="lora")
        for _ in range(30):
            world.run(2)
            if world.rng.random() < 0.45 or not world.state.members:
                world.join(world.rng.choice(SITES))
            elif world.rng.random() < 0.2:
                world.hanging.add(world.rng.choice(list(world.state.members)))
            else:
                world.feed(m.ReplicaLost(world.rng.choice(list(world.state.members)), "killed"))
        for name in sorted(world.hanging):
            world.feed(m.ReplicaLost(name, "killed"))
        for site in SITES:
            world.join(site)
        sizes |= set(map(len, world.finish()))
        assert not world.state.counters.undecided
    assert sizes == ({3} if timeout is None else {1, 2, 3})


def test_a_step_waits_and_says_so_until_the_timeout():
    world = World("ac", site_timeout=100.0)
    world.run(99)
    assert awaited_sites(world.state) == ["b"] and not world.all(m.AppendCommit)
    assert ["site b" in warning.text for warning in world.all(m.Warn)] == [True]
    world.run(12)
    world.join("b")
    present = world.finish()
    assert present[0] == present[1] == ["a", "c"] and present[-1] == SITES
    first, *_, last = (report.record for report in world.all(m.Report))
    assert (first.evaluation.count, last.evaluation.count, last.site_evaluations["b"].count) == (101, 111, 10)


def test_a_site_that_hangs_is_left_out_and_a_slow_one_is_not():
    world = World("ac", site_timeout=5.0)
    world.seconds["b"] = 100
    world.join("b")
    while world.state.step < 2:
        world.run(1)
    assert not world.state.counters.overdue
    world.hanging.add("r1@c")
    present = world.finish()
    assert present[-1] == ["a", "b"] and all("b" in sites for sites in present)


@pytest.mark.parametrize("delay", [0, 1])
def test_a_liar_is_found_by_its_own_site(delay):
    world = World("abbbc", check_share=1.0, delay=delay, trainable="lora")
    world.liars.add("r1@b")
    assert world.finish() == [SITES] * STEPS
    assert [action.replica for action in world.all(m.Release)] == ["r1@b"]
