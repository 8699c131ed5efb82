"""A run that drops its old commits as it goes ends in the same ledger: no replica and no check needs a dropped one."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from actors.protocol.settings import Settings
from tests.support.simulation.faults import draw
from tests.support.simulation.model import Problem, spsa
from tests.support.simulation.requirements import InvariantError
from tests.support.simulation.scenarios import schedules
from tests.support.simulation.simulator import Simulation, with_a_liar

pytestmark = pytest.mark.slow


def compacting(simulation):
    simulation.compacts = True
    return simulation.run()


@pytest.mark.release
@schedules(6, 15)
def test_faults_and_guests_change_nothing(count):
    settings = Settings(16, spsa(2), lambda step: 0.01, save_steps=2, check_share=0.3, saves_results=True)
    happened = Counter()
    for seed in range(count):
        faults = replace(draw(random.Random(seed))[1], guests=("desk",) * (seed % 3))
        happened += compacting(Simulation(seed, Problem(settings), faults)).happened
    assert happened["compactions"] > count and happened["takeovers"] and happened["crashes"]


@pytest.mark.release
@schedules(8, 20)
def test_the_steps_of_a_liar_are_not_dropped_before_it_is_found(count):
    happened = sum((compacting(with_a_liar(seed)).happened for seed in range(count)), Counter())
    assert happened["compactions"] > count / 2 and happened["rewinds"] > count / 7


def test_they_would_be_if_compaction_did_not_wait_for_the_checks(monkeypatch):
    monkeypatch.setattr("actors.coordinator.loop.settled_step", lambda state, _: state.step * state.takes_results)
    with pytest.raises(InvariantError):
        for seed in range(20):
            compacting(with_a_liar(seed))
