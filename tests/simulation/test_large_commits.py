"""Commits so large that a request holds only two: replicas that fall behind catch up, and no request grows."""

from __future__ import annotations

from collections import Counter

import pytest

from actors.protocol import assign
from actors.protocol import messages as m
from actors.protocol.settings import Settings
from tests.support.simulation.faults import Faults
from tests.support.simulation.model import Problem, spsa
from tests.support.simulation.process import Process
from tests.support.simulation.scenarios import schedules
from tests.support.simulation.simulator import Simulation, with_guests
from zoray.step.records import Kind


@pytest.fixture(autouse=True)
def _no_commit_fits_into_a_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assign, "READ_CHUNK", 1)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "is_replaced"), [(90.0, False), pytest.param(1e6, True, marks=pytest.mark.slow)])
def test_a_frozen_replica_is_sent_no_further_commits(seconds: float, is_replaced: bool) -> None:
    world = Simulation(1, Problem(Settings(40, spsa(2), lambda step: 0.01)), Faults(replicas=2))
    world.speeds = {"r0": 1.0, "r1": 1.0, "r2": 1.0}
    world.tick = 30.0
    while_frozen: list[int] = []
    afterwards: list[m.Assign] = []

    def watch(process: Process, action: m.Action) -> None:
        if isinstance(action, m.Assign) and action.replica == "r1" and action.items[0].step >= 8:
            replica = process.world.replicas["r1"]
            if not replica.frozen_until:
                replica.freeze(seconds)
            if world.now < replica.frozen_until:
                while_frozen.append(action.items[0].step - action.commits_from)
            else:
                afterwards.append(action)

    world.before_action = watch
    world.run()
    assert len(while_frozen) == 1 and while_frozen[0] <= 2
    assert world.happened["replicas lost"] == is_replaced
    assert all(action.items[0].step - action.commits_from <= 2 for action in afterwards)
    assert any(action.items[0].kind is Kind.PASS for action in afterwards) != is_replaced


@schedules(4, 20)
def test_every_schedule_ends_in_the_same_ledger_with_two_commits_in_a_request(count):
    sizes: Counter[int] = Counter()

    def watch(process: Process, action: m.Action) -> None:
        if isinstance(action, m.Assign):
            sizes[action.items[0].step - action.commits_from] += 1

    for seed in range(count):
        for world in (Simulation(seed), with_guests(seed)):
            world.before_action = watch
            world.run()
    assert max(sizes) <= 2 and (sizes[2] or count < 20)
