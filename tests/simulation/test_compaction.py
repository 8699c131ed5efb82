"""A run that drops its old commits as it goes ends in the same ledger: no replica and no check needs a dropped one."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from tests.support.simulation.model import Problem, spsa
from tests.support.simulation.simulator import InvariantError, Simulation, draw, with_a_liar
from zoray._core.protocol.state import Settings

pytestmark = pytest.mark.slow


def compacting(simulation):
    simulation.compacts = True
    return simulation.run()


def test_faults_and_guests_change_nothing():
    settings = Settings(16, spsa(2), lambda step: 0.01, save_steps=2, check_share=0.3, saves_results=True)
    happened = Counter()
    for seed in range(15):
        faults = replace(draw(random.Random(seed))[1], guests=("desk",) * (seed % 3))
        happened += compacting(Simulation(seed, Problem(settings), faults)).happened
    assert happened["compactions"] > 30 and happened["takeovers"] and happened["crashes"]


def test_the_steps_of_a_liar_are_not_dropped_before_it_is_found():
    happened = sum((compacting(with_a_liar(seed)).happened for seed in range(20)), Counter())
    assert happened["compactions"] > 10 and happened["rewinds"] > 3


def test_they_would_be_if_compaction_did_not_wait_for_the_checks(monkeypatch):
    monkeypatch.setattr("actors.coordinator.settled_step", lambda state, _: state.step * state.takes_results)
    with pytest.raises(InvariantError):
        for seed in range(20):
            compacting(with_a_liar(seed))
