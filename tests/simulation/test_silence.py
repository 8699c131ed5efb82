"""Machines that fall silent: nobody waits for them, and a false suspicion ends no replica."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from statistics import mean

import pytest

from actors.membership.rebalancing import LONG_SILENCE
from actors.protocol import messages as m
from actors.protocol.planner import uneven_share
from tests.support.simulation import growth
from tests.support.simulation.cluster import RAY_TIMEOUT
from tests.support.simulation.faults import Faults, draw
from tests.support.simulation.model import Problem
from tests.support.simulation.scenarios import SIX_STEPS, schedules
from tests.support.simulation.simulator import Simulation, with_guests
from tests.support.simulation.trace import PASS_SECONDS, Change, TraceSimulation
from zoray.step.records import Kind


def present(machines):
    return [Change(0.0, True, machine) for machine in machines]


@pytest.mark.parametrize("at", [27.0, 34.0])
def test_a_loss_costs_one_more_round_and_the_next_step_has_passes_for_those_that_answer(at):
    played = TraceSimulation([*present("abcdef"), Change(at, False, "c")], 70.0, check_share=0.0).play()
    assert played.step_seconds(at) <= 2 * PASS_SECONDS + 3
    assert played.sizes == [4, 6, 6, 5, 5]


@pytest.mark.parametrize("doing", ["digest", "check"])
def test_no_step_waits_for_the_digest_or_the_check_of_a_suspect(doing):
    simulation = TraceSimulation(present("abcd"), 60.0, check_share=1.0)
    struck = []

    def strike(process, action):
        if isinstance(action, m.Assign) and not struck:
            is_due = {
                "digest": action.items[0].kind is Kind.DIGEST,
                "check": action.replica in process.state.repeating,
            }
            if is_due[doing]:
                struck.append(simulation.now)
                simulation.silence(process.state.machines[action.replica][0])

    simulation.before_action = strike
    # A round of passes, one of checks, and for a digest one more for the pass that the suspect has left.
    rounds = {"digest": 3, "check": 2}[doing]
    assert simulation.play().times[0] - simulation.shortest_start <= rounds * PASS_SECONDS + 3
    assert struck


def test_the_others_are_checked_while_a_lost_pass_is_repeated():
    played = TraceSimulation([*present("abcdef"), Change(27.0, False, "c")], 50.0, check_share=1e-6).play()
    state = played.coordinator.state
    assert state.counters.checks == 3 and {state.unchecked[name].since for name in state.present} == {2}
    assert played.step_seconds(27.0) <= 2 * PASS_SECONDS + 3


@pytest.mark.release
def test_checks_that_were_brought_forward_delay_later_ones_but_not_beyond_the_longest_gap():
    share = 0.1

    def gaps(losses):
        trace = [*present("abcdefghijkl"), *(Change(27.0 + 30 * n, False, "abcdefgh"[n]) for n in range(losses))]
        simulation = TraceSimulation(trace, 2000.0, check_share=share, tick=PASS_SECONDS)
        checked = set()

        def note(process, action):
            if process.state.repeating:
                checked.add(process.state.step)

        simulation.before_action = note
        simulation.play()
        return [later - step for step, later in pairwise(sorted(checked))]

    with_losses = gaps(8)
    assert mean(with_losses[8:14]) > 1.2 / share > mean(gaps(0))
    assert max(with_losses) <= 1.5 / share


def test_a_false_suspicion_ends_no_replica_and_ray_s_report_ends_an_idle_one():
    simulation = TraceSimulation([*present("abcde"), Change(8.0, False, "e")], 90.0, passes=4, check_share=0.0)
    simulation.at(20.0, lambda: simulation.silence("a", 4 * LONG_SILENCE, freezes=False))
    coordinator = simulation.play().coordinator
    assert sorted(coordinator.state.present) == ["r0", "r1", "r2", "r3"] and coordinator.members.launched == 5
    assert (
        coordinator.state.counters.lost == 1
        and not coordinator.state.silent_machines
        and not coordinator.members.silent
    )


@pytest.mark.parametrize(("lost", "places"), [("bd", [("a", "c")]), ("b", [("a", "b"), ("c", "d")])])
def test_surviving_shards_are_freed_before_ray_s_report_if_they_make_a_new_replica(lost, places):
    trace = [*present("abcd"), *(Change(10.0, False, machine) for machine in lost)]
    coordinator = TraceSimulation(trace, RAY_TIMEOUT / 2, shards=2).play().coordinator
    assert [place.nodes for place in coordinator.members.replicas.values()] == places
    assert len(coordinator.state.present) == 1 and not coordinator.members.failing


def test_a_silent_joiner_gets_no_pass_and_holds_up_no_start():
    played = TraceSimulation([*present("abcde"), Change(1.0, False, "a")], 45.0, join_seconds=20.0).play()
    assert played.sizes == [4, 4] and played.happened["replicas lost"] == 1


@pytest.mark.slow
def test_uneven_shares_cost_what_is_reported_and_a_delay_recovers_most_of_it():
    def idle(delay):
        times = TraceSimulation(present("abcde"), 150.0, passes=6, delay=delay, check_share=0.0).play().times
        return 1 - 5 * 6 * PASS_SECONDS / (5 * (times[6] - times[1]))

    assert idle(0) == pytest.approx(uneven_share(6, 5), abs=0.02)
    assert idle(1) < 0.05


@schedules(3, 20)
def test_schedules_with_silences_end_in_the_same_ledger(count):
    happened = Counter()
    for seed in range(count):
        problem, faults = draw(random.Random(seed))
        delayed = replace(problem, settings=replace(problem.settings, delay=1, keeps_batches=False))
        others = [Simulation(seed, delayed, faults), with_guests(seed), growth.with_any_faults(seed, "replicas")]
        for simulation in (Simulation(seed), others[seed % 3]):
            simulation.faults = replace(simulation.faults, silence_every=40.0)
            happened += simulation.run().happened
    assert {"silences", "machines dropped", "takeovers", "checks"} <= set(happened)


@schedules(4, 20)
def test_a_short_silence_hides_no_wrong_weights(count):
    rewinds = 0
    for seed in range(count):
        simulation = Simulation(seed, Problem(SIX_STEPS), Faults(3, longest_start=5.0), corrupt={"r0": 1 + seed % 6})
        simulation.tick = 1.0
        for at in range(10, 600, 12):
            simulation.at(at, lambda world=simulation: world.silence("a", LONG_SILENCE - 2, freezes=False))
        rewinds += simulation.run().happened["rewinds"]
    assert rewinds
