"""With a delay, passes run before their step opens. That saves time, and no schedule changes the ledger."""

import os
import random
from collections import Counter
from dataclasses import replace

import pytest

from tests.simulation import simulator
from tests.simulation.growth import GrowingProblem, GrowingSimulation, growing, with_any_faults, with_wrong_weights
from tests.simulation.model import Problem, undisturbed
from tests.simulation.simulator import Faults, Simulation, draw, with_a_liar, with_guests
from tests.simulation.test_guests import settings, step_time
from zoray._core.protocol import assign, state_machine
from zoray._core.protocol import messages as m

SCHEDULES = int(os.environ.get("ZORAY_SCHEDULES", "24"))
SEEDS = [range(6), pytest.param(range(6, SCHEDULES), marks=pytest.mark.slow)]


def delayed(simulation, delay=None):
    """Give a schedule a delay, by default 1 or 2. It counts the passes that are assigned before their step opens."""
    problem = simulation.problem
    delay = delay or (2 if simulation.seed % 3 == 2 else 1)
    simulation.problem = replace(problem, settings=replace(problem.settings, delay=delay, keeps_batches=False))
    simulation.expected = simulation.expect()

    def count(process, action):
        if isinstance(action, m.Assign) and action.replica in process.state.members:
            simulation.happened["ahead"] += action.items[0].step > process.state.step
            simulation.happened["while busy"] += bool(process.state.members[action.replica].waiting)

    simulation.before_action = count
    return simulation


def played(simulations):
    return sum((delayed(simulation).run().happened for simulation in simulations), Counter())


def test_each_delay_has_a_ledger_of_its_own():
    assert len({undisturbed(Problem(settings(2, 4, delay=delay))).ledger for delay in (0, 1, 2)}) == 3


@pytest.mark.parametrize("seeds", SEEDS)
def test_every_schedule_ends_in_the_same_ledger(seeds):
    happened = played(map(Simulation, seeds))
    assert happened["ahead"] and happened["crashes"] and happened["takeovers"] and not happened["while busy"]


@pytest.mark.parametrize("seeds", SEEDS)
def test_so_does_every_schedule_with_guests(seeds):
    assert played(map(with_guests, seeds))["while busy"]


@pytest.mark.slow
@pytest.mark.parametrize("grow", [None, "replicas", "noise"])
def test_so_does_every_schedule_with_sites_and_a_changing_batch(grow):
    simulations = [with_any_faults(seed, grow) for seed in range(SCHEDULES // 4)]
    for simulation in simulations[::2]:
        simulation.faults = replace(simulation.faults, guests=("desk", "cloud"), replicas=simulation.seed % 3)
    happened = played(simulations)
    assert happened["ahead"] and happened["growths"]


@pytest.mark.slow
def test_a_pass_that_ran_with_a_wrong_guess_of_its_size_would_change_the_ledger(monkeypatch):
    class BySize(GrowingProblem):
        def run(self, weight, item, extent=None):
            return super().run(weight, item, extent and extent._replace(first=extent.first + extent.size))

    def run():
        problem = BySize(growing(max_steps=60, grow="noise").settings)
        for seed in range(4):
            delayed(GrowingSimulation(seed, problem, Faults(replicas=5)), 1).run()

    run()
    monkeypatch.setattr(state_machine, "_is_of_a_present_step", lambda state, reply: reply.item.step >= state.step)
    with pytest.raises(simulator.InvariantError):
        run()


@pytest.mark.slow
def test_nothing_stays_of_a_liar_or_of_wrong_weights():
    assert played(map(with_a_liar, range(SCHEDULES)))["rewinds"]
    spoiled = (with_wrong_weights(seed, grow) for seed in range(SCHEDULES // 8) for grow in (None, "replicas"))
    assert played(spoiled)["diverged"]


@pytest.mark.slow
@pytest.mark.parametrize("chunk", [1, assign.READ_CHUNK])
def test_no_replica_needs_a_commit_that_is_dropped(chunk, monkeypatch):
    monkeypatch.setattr(assign, "READ_CHUNK", chunk)
    problem = Problem(settings(2, 16, save_steps=2, check_share=0.3, saves_results=True))
    simulations = []
    for seed in range(SCHEDULES // 4):
        faults = replace(draw(random.Random(seed))[1], guests=("desk",) * (seed % 3))
        simulations.append(Simulation(seed, problem, faults))
        simulations[-1].compacts = True
    assert played(simulations)["compactions"] > 10


@pytest.mark.parametrize(("own", "guests"), [(3, ()), (0, ("desk", "cloud"))])
def test_every_snapshot_is_written_though_the_passes_of_its_step_are_done(own, guests):
    problem = Problem(settings(1, 20, save_steps=5))
    simulation = Simulation(0, problem, Faults(own, guests=guests, longest_start=5.0, delay=0.0))
    simulation.speeds = dict.fromkeys(("r0", "r1", "r2", *guests), 1.0)
    delayed(simulation, 2).run()
    assert {step for step, *_ in simulation.usable_snapshots()} == {0, 5, 10, 15, 20}


@pytest.mark.parametrize("fatal", [False, True])
def test_a_pass_that_always_fails_ends_the_run_at_its_own_step(fatal, monkeypatch):
    run = simulator.Replica._run

    def breaking(replica, item, extent):
        if item.kind is m.Kind.PASS and item.step == 4 and replica.world.stormy:
            replica.world.wrong = True
            return m.Failed(replica.name, item, "it broke", fatal=fatal)
        return run(replica, item, extent)

    monkeypatch.setattr(simulator.Replica, "_run", breaking)
    simulation = Simulation(0, Problem(settings(7, 6)), Faults(replicas=3, longest_start=5.0))
    simulation.speeds = {"r0": 1.0, "r1": 1.0, "r2": 3.0}
    first, *_ = delayed(simulation, 1).run().ends
    assert (first.reason, first.step, "it broke" in first.text) == ("failed", 4, True)


def test_replicas_with_uneven_passes_hardly_wait():
    def busy_share(delay):
        simulation = Simulation(0, Problem(settings(8, 40, delay=delay)), Faults(8, longest_start=5.0))
        simulation.speeds = {f"r{number}": 1.0 for number in range(8)}
        simulation.spread = 0.6
        return 40 * 10 / simulation.run().now

    assert busy_share(0) < 0.7 < 0.87 < busy_share(1)


@pytest.mark.parametrize(("passes", "own"), [(2, 0), (8, 0), (9, 1)])
def test_the_round_trip_of_guests_takes_no_time(passes, own):
    guests = {"desk": 1.0, "cloud": 1.0}
    alone = 10 * passes / (own + len(guests))
    seconds, _ = step_time(passes, own, guests, round_trip=0.3 * alone, steps=25, delay=1)
    assert seconds < 1.04 * alone
