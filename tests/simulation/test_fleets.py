"""Every machine adds its speed: large and mixed fleets, and long runs after their faults."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest

from actors.protocol import speeds
from tests.support.simulation import fleets
from tests.support.simulation.faults import Faults
from tests.support.simulation.fleets import GROW, FleetSimulation
from tests.support.simulation.growth import GrowingSimulation, growing
from tests.support.simulation.requirements import InvariantError
from tests.support.simulation.scenarios import long_run, schedules
from zoray.step.records import Kind

pytestmark = pytest.mark.slow
release = pytest.mark.release


@pytest.mark.release
@pytest.mark.parametrize(
    ("count", "passes", "seconds", "factor"),
    [(4, GROW, 1.0, 2.2), (4, 4, 10.0, 1.4), pytest.param(16, GROW, 10.0, 1.5, marks=release)],
)
def test_one_more_machine_does_not_slow_a_run(count, passes, seconds, factor):
    assert fleets.with_a_slower_machine(count, passes, seconds, factor) >= 0.97


@pytest.mark.parametrize(
    ("passes", "delay", "least"),
    [(GROW, 0, 0.9), pytest.param(GROW, 1, 0.9, marks=release), pytest.param(16, 0, 0.85, marks=release)],
)
def test_unlike_machines_give_the_sum_of_their_speeds(passes, delay, least):
    assert fleets.unlike_speeds(passes, delay) >= least


@pytest.mark.parametrize(("replicas", "shards"), [(2, 2), pytest.param(4, 4, marks=release)])
def test_pipelines_that_backpropagate_do_not_take_turns(replicas, shards):
    assert fleets.backprop_on_pipelines(replicas, shards) <= 1.1


def test_a_batch_that_grows_keeps_pipelines_full():
    assert fleets.spsa_on_pipelines() >= 0.87


@pytest.mark.parametrize("shards", [1, 2])
def test_a_delay_hides_the_round_trip_in_a_cluster(shards):
    assert fleets.far_away(delay=1, shards=shards) >= 0.95


@release
@pytest.mark.parametrize("delay", [0, 1])
def test_a_large_fleet_does_not_pay_for_each_loss(delay):
    assert fleets.a_loss_each_minute(delay) >= 0.9


def test_with_a_delay_a_step_that_has_begun_keeps_its_size():
    world = FleetSimulation([1.0] * 6, spare=1, delay=1)
    world.add_at(60.0, "late")
    world.run(until=170)
    assert world.sizes[-1] == 7 and world.sizes[3] == 6 and not world.coordinator.state.counters.stale


@release
def test_a_fixed_batch_with_a_delay_uses_the_spot_hour():
    assert fleets.spot_hour(4, delay=1) >= 0.95


@pytest.mark.release
@pytest.mark.parametrize("passes", [8, GROW])
def test_uneven_passes_make_no_replica_seem_slow(passes):
    ratio, world = fleets.uneven_passes(passes)
    assert ratio <= 1.1 and set(world.sizes[1:]) == {8} and not world.warnings


def test_a_short_last_pass_makes_no_replica_seem_fast():
    world = FleetSimulation([1.0, 1.0])
    first = growing(5, width=4, max_steps=10**9, grow="replicas").settings
    settings = replace(world.problem.settings, committer=first.committer, pacing=first.pacing)
    world.problem = replace(world.problem, settings=settings)
    world.item_seconds = lambda item: 0.02 if item.kind is Kind.DIGEST else 2.5 if item.part == 1 else 10.0
    world.run(until=400)
    assert len(world.sizes) > 20 and set(world.sizes) == {5}


@release
def test_a_lost_zone_costs_one_round_and_no_machine_is_blamed():
    longest, world = fleets.lost_zone()
    assert longest < 2.5 and not world.coordinator.members.failing


@release
def test_a_run_that_is_scaled_each_minute_uses_its_replicas():
    share, world = fleets.seesaw()
    assert share >= 0.9 and not world.warnings


def test_the_batch_follows_a_machine_that_slows_down_and_recovers_and_does_not_flap():
    world = FleetSimulation([1.0] * 4)
    world.spread = 0.1
    machine = world.cluster.machines["m0"]
    world.at(200.0, lambda: setattr(machine, "slowness", 3.0))
    world.at(900.0, lambda: setattr(machine, "slowness", 1.0))
    sizes = world.run(until=1700).sizes
    assert [size for before, size in pairwise([0, *sizes]) if size != before] == [4, 10, 4]


def test_max_batch_size_holds_whatever_the_speeds():
    world = FleetSimulation([1.0, 8 / 3, 8.0])
    first = world.problem.pacing.first
    world.problem = world.problem.paced(max_batch_size=7 * first.examples // first.size)
    assert 4 < max(world.run(until=900).sizes) <= 7


def test_the_status_has_each_share_of_the_passes_and_names_a_replica_that_adds_nothing():
    world = FleetSimulation([1.0, 2.0, 20.0], 3)
    statuses = []
    for at in (10.0, 150.0, 500.0):
        world.at(at, lambda: statuses.append(world.coordinator.coordinator.status()))
    world.run(until=501)
    starting, early, late = statuses
    assert [replica.pass_share for replica in starting.replicas] == [None] * 3 and not early.adding_nothing
    assert [replica.pass_share for replica in late.replicas] == pytest.approx([2 / 3, 1 / 3, 0.0])
    assert late.adding_nothing == ["r2 on m2"]


@pytest.mark.release
@schedules(2, 24)
def test_long_runs_waste_little_once_their_faults_have_ceased(count):
    happened = sum((long_run(seed).run().happened for seed in range(count)), Counter())
    assert happened["measured throughputs"] >= count / 2


def test_the_simulation_sees_a_planner_that_ignores_speeds(monkeypatch):
    def play():
        problem = growing(4, max_steps=70)
        problem = replace(problem, settings=replace(problem.settings, eval_steps=100, save_steps=100))
        world = GrowingSimulation(0, problem, Faults(5, speeds=(1.0,)))
        world.speeds = {"r0": 1.8}
        world.spread = 0.02
        world.throughput.is_required = True
        return world.run().throughput.share

    assert play() > 0.9
    monkeypatch.setattr(speeds, "_JITTER", 1000.0)
    with pytest.raises(InvariantError, match="waste"):
        play()
