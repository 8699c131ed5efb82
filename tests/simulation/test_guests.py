"""Guests among the replicas: the same ledger under all faults, no slower steps, and no end of the run by their hand."""

import heapq
import itertools
import math
import random
from collections import Counter
from dataclasses import replace
from unittest.mock import Mock

import pytest

from actors.membership.names import replica_name
from actors.protocol import messages as m
from actors.protocol import planner
from actors.protocol.opening import initial_state
from actors.protocol.state_machine import transition
from tests.support.simulation.clock import NEVER
from tests.support.simulation.faults import Faults
from tests.support.simulation.growth import GrowingSimulation, growing, with_any_faults
from tests.support.simulation.model import Problem
from tests.support.simulation.replica import Replica
from tests.support.simulation.scenarios import after_step, said, schedules, settings, step_time
from tests.support.simulation.simulator import Simulation, with_guests
from zoray.step.records import Kind


@schedules(12, 100)
def test_every_schedule_with_guests_ends_in_the_same_ledger(count):
    happened = sum((with_guests(seed).run().happened for seed in range(count)), Counter())
    assert {"takeovers", "adopted", "checks", "late", "crashes"} <= set(+happened)
    assert happened["shares of several rounds"] or count < 20


@schedules(1, 12)
@pytest.mark.parametrize("grow", [None, "replicas", "noise"])
def test_schedules_with_guests_sites_and_a_changing_batch_end_in_the_ledger_of_their_sizes(grow, count):
    for seed in range(count):
        simulation = with_any_faults(seed, grow)
        simulation.faults = replace(simulation.faults, guests=("desk", "cloud", "spot"), replicas=seed % 3)
        simulation.run()


@pytest.mark.slow
@pytest.mark.parametrize("grow", [None, "noise"])
def test_a_guest_with_wrong_weights_answers_for_its_steps_under_a_lead_that_was_lost(grow):
    simulation = with_any_faults(9, grow)
    simulation.faults = replace(simulation.faults, guests=("desk", "cloud", "spot"), replicas=0)
    assert {"flipped weights", "power cuts", "rewinds"} <= set(+simulation.run().happened)


@pytest.mark.slow
def test_the_batch_follows_guests_and_their_crashes():
    faults = Faults(replicas=1, guests=("desk", "cloud", "cloud"), crash_every=30.0, longest_start=20.0)
    simulation = GrowingSimulation(0, growing(max_steps=60, grow="replicas"), faults)
    simulation.speeds = dict.fromkeys(faults.guests, 1.0)
    sizes = simulation.run().sizes
    assert simulation.happened["crashes"] and sizes != sorted(sizes) and max(sizes) > sizes[0]


@pytest.mark.slow
@pytest.mark.parametrize("passes", [3, 12])
def test_a_guest_gets_its_share_of_a_step_at_once(passes):
    seconds, simulation = step_time(passes, 1, {"desk": 1.0, "cloud": 1.0}, steps=20)
    assert seconds < 1.12 * 10 * passes / 3
    assert simulation.happened["assignments of guests"] < 2 * 20 + 2 * passes + 10  # the first steps measure them


@pytest.mark.release
@pytest.mark.parametrize(
    ("slowness", "passes", "own", "spread"),
    [
        (2.4, 2, 1, 0.02),
        pytest.param(20.0, 2, 2, 0.02, marks=pytest.mark.slow),
        pytest.param(2.0, 8, 3, 0.02, marks=pytest.mark.slow),
        pytest.param(2.4, 2, 1, 0.5, marks=pytest.mark.slow),
    ],
)
def test_a_slow_guest_does_not_slow_the_run(slowness, passes, own, spread, monkeypatch):
    monkeypatch.setattr("actors.protocol.checks._FIRST_GAP", NEVER)  # one more check weighs much in 40 steps
    more = {"spread": spread, "save_steps": 4, "check_share": 0.03, "steps": 40 if spread < 0.1 else 150}
    assert step_time(passes, own, {"desk": slowness}, **more)[0] < 1.05 * step_time(passes, own, {}, **more)[0]


@pytest.mark.slow
def test_a_slow_lead_does_not_hold_up_fast_guests():
    assert step_time(4, 1, {"desk": 0.05, "cloud": 0.05}, round_trip=0.3)[0] < 2.0


def start_together(guests, passes, steps):
    """Return the times of the commits, and the largest share, of equal guests whose passes take 4.5 to 5.5 s."""
    problem = Problem(settings(passes, steps + 1, save_steps=1000))
    state = initial_state(problem.settings, 0, bytes(32))
    rng = random.Random(0)
    order = itertools.count()
    names = [replica_name(number, "", f"g{number // 8}") for number in range(guests)]
    events = [(0.0, next(order), m.ReplicaReady(name, 0, proven=True)) for name in names]
    events.append((0.25, next(order), m.Tick()))
    commits = []
    largest = 0
    while state.step < steps:
        now, _, event = heapq.heappop(events)
        state, actions = transition(state, event, now)
        if isinstance(event, m.Tick):
            heapq.heappush(events, (now + 0.25, next(order), event))
        for action in actions:
            if isinstance(action, m.Assign):
                largest = max(largest, len(action.items))
                end = now + sum(rng.uniform(4.5, 5.5) if item.kind is Kind.PASS else 0.05 for item in action.items)
                for item in action.items:
                    heapq.heappush(events, (end, next(order), m.Reply(action.replica, item, problem.run(1.0, item))))
            elif isinstance(action, m.AppendCommit):
                commits.append(now)
                heapq.heappush(events, (now, next(order), m.CommitDurable(action.commit.step)))
    return commits, largest


@pytest.mark.parametrize(("guests", "rounds"), [(64, 1), pytest.param(64, 3, marks=pytest.mark.slow)])
def test_equal_guests_that_start_together_get_equal_shares_at_once(guests, rounds):
    commits, largest = start_together(guests, guests * rounds, steps=3)
    assert largest <= rounds + (rounds > 1)
    assert all(end - start < 7.0 * rounds for start, end in itertools.pairwise([0.0, *commits]))


@pytest.mark.slow
def test_the_plans_of_a_step_do_not_grow_with_the_guests(monkeypatch):
    plans = Mock(wraps=planner._Plan)
    monkeypatch.setattr(planner, "_Plan", plans)
    commits, largest = start_together(256, 256, steps=4)
    assert largest == 1 and commits[-1] < 4 * 6.0
    assert plans.call_count < 256 + 4 * 25  # one for each that joins, and one for each tick


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "guests", "size"), [((1.0, 1.0), (20.0,), 2), ((1.0,), (5.0, 5.0), 7), ((1.0, 1.0, 20.0), (), 2)]
)
def test_a_growing_batch_counts_slow_replicas_by_their_speed(own, guests, size):
    names = tuple(f"g{number}" for number in range(len(guests)))
    faults = Faults(len(own), guests=names, round_trip=0.8, longest_start=5.0)
    simulation = GrowingSimulation(0, growing(first=1, max_steps=100, grow="replicas"), faults)
    simulation.speeds = {f"r{number}": speed for number, speed in enumerate(own)} | dict(
        zip(names, guests, strict=True)
    )
    simulation.tick = 1.0
    simulation.spread = 0.02
    sizes = simulation.run().sizes
    assert set(sizes[10:]) == {size}


@pytest.mark.slow
def test_wrong_slopes_of_a_guest_are_found_and_it_is_avoided():
    faults = Faults(2, guests=("desk", "liar"), machines="ab", longest_start=5.0)
    for seed in range(5):
        simulation = Simulation(seed, Problem(settings(8, 16, check_share=0.25)), faults, liars={"guest liar": 4})
        simulation.speeds = {"desk": 1.0, "liar": 0.5}
        assert simulation.run().happened["wrong_slopes"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["fatal", "failed", "not finite", "digest"])
def test_nothing_that_a_guest_replies_ends_the_run(fault, monkeypatch):
    run = Replica._run

    def hostile(replica, item, extent):
        outcome = run(replica, item, extent)
        if not replica.guest or not isinstance(outcome, m.Reply) or not replica.world.stormy:
            return outcome
        replica.world.wrong = True
        replica.world.fault("hostile replies")
        if fault in ("fatal", "failed"):
            return m.Failed(replica.name, item, "no", fatal=fault == "fatal")
        if fault == "digest":
            return replace(outcome, payload=m.DigestValue(7)) if item.kind is Kind.DIGEST else outcome
        if item.kind is Kind.PASS:
            return replace(outcome, payload=replace(outcome.payload, slopes=(-128,), loss=math.nan))
        return outcome

    monkeypatch.setattr(Replica, "_run", hostile)
    guests = ("bad",) * (1 if fault == "digest" else 3)
    simulation = Simulation(0, Problem(settings(1, 24)), Faults(1, guests=guests, round_trip=0.1, longest_start=5.0))
    simulation.speeds = {"bad": 0.1}
    assert [finish.reason for finish in simulation.run().ends] == ["done"]


def test_guests_repeat_each_others_nan_if_the_lead_has_no_replica():
    world = Simulation(0, Problem(settings(4, 4, is_repeatable=True)), Faults(0, guests=("cloud", "desk")))
    world.speeds = {"cloud": 1.0, "desk": 1.0}
    world.is_exact = False
    after_step(world, 1, 0.0, lambda: setattr(world.guests[1], "gives_nan", True))
    world.run()
    assert world.disk.durable == world.expected.ledger and said(world, "desk/", "is not finite")
