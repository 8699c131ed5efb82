"""One bad GPU costs one GPU, and a bad row costs no machine."""

from dataclasses import replace

import pytest

from actors.protocol import checks
from actors.protocol.messages import Item, Rewind
from tests.support.simulation import fleets
from tests.support.simulation.clock import NEVER
from tests.support.simulation.faults import Faults
from tests.support.simulation.fleets import FleetSimulation
from tests.support.simulation.kubernetes import RayJobSimulation, a_gpu_that_fails_its_loads
from tests.support.simulation.scenarios import said, steady
from zoray.step.records import Kind

pytestmark = pytest.mark.slow
release = pytest.mark.release


def on_gpus(steps, gpus=4, replicas=4, shards=1, **settings):
    """Return a run on one machine."""
    return steady(4, steps, Faults(replicas, shards, machines="a", slots=gpus, gpus=1), is_repeatable=True, **settings)


def gpus_at_work(world):
    return sorted(shard.gpu for replica in world.alive() for shard in replica.shards)


def status_at(world, *times):
    statuses = []
    for at in times:
        world.at(at, lambda: statuses.append(world.coordinator.coordinator.status()))
    return statuses


@release
@pytest.mark.parametrize("machines", [1, 2])
def test_a_gpu_that_sends_wrong_slopes_costs_one_rewind(machines):
    share, world = fleets.one_bad_gpu(machines)
    assert share >= 0.85 and world.coordinator.state.counters.rewinds == 1 and not world.spoiled


def test_a_gpu_that_is_bad_from_the_start_spoils_few_steps():
    _, world = fleets.one_bad_gpu(1, seconds=250.0)
    assert 0 < world.coordinator.state.counters.steps_redone <= 10


def test_the_other_gpus_train_and_a_takeover_and_a_resume_remember_the_bad_one():
    world = on_gpus(200, gpus=5, check_share=0.1)
    world.liars["a/gpu1"] = 0
    world.at(70.0, lambda: world.take_over(NEVER))
    world.at(110.0, lambda: world.coordinator.stop())
    statuses = status_at(world, 60.0, 100.0, 200.0)
    world.run()
    assert world.happened["wrong_slopes"] == 1 and len(world.ends) == 2 and said(world, "GPU a/gpu1", "wrong slopes")
    for status in statuses:
        assert status.left_out == ["a/gpu1 (faulty)"] and status.count("active") == 4
    assert 0 < statuses[0].steps_redone <= 15 and len(said(world, "joins", "a/gpu1")) == 1


@pytest.mark.every(2)
@pytest.mark.parametrize("defect", ["raises in load", "dies in pass", "gives NaN"])
@pytest.mark.parametrize("shards", [1, 2])
def test_a_gpu_that_keeps_failing_is_left_out_and_its_machine_is_not(defect, shards):
    world = on_gpus(999, gpus=6, replicas=4 // shards, shards=shards)
    world.cluster.machines["a"].gpu_defects[1] = defect
    at_work = []
    world.at(120.0, lambda: at_work.extend(gpus_at_work(world)))
    world.run(until=121.0)
    assert len(at_work) == 4 and 1 not in at_work and world.happened["replicas lost"] <= 3
    if shards == 1 or defect == "raises in load":  # shards that die together cannot be told apart
        assert world.coordinator.members.faulty == {"a/gpu1"}


def test_a_machine_is_left_out_if_its_gpus_fail_one_after_the_other():
    world = steady(2, 999, Faults(9, machines="ab", slots=8, gpus=1), pass_seconds=lambda step: 5.0)
    world.cluster.machines["a"].defect = "raises in load"
    world.tick = 2.0
    assert said(world.run(until=900.0), "machine a is left out")


def test_a_user_excludes_one_gpu_and_admits_it_again():
    world = on_gpus(999, gpus=3, replicas=3)
    at_work = []

    def choose(**names):
        world.coordinator.call_soon(lambda: world.coordinator.coordinator.choose_machines(**names))

    world.at(20.0, lambda: choose(exclude=["a/gpu0"]))
    world.at(50.0, lambda: choose(admit=["a"]))
    for at in (45.0, 70.0):
        world.at(at, lambda: at_work.append(gpus_at_work(world)))
    statuses = status_at(world, 45.0)
    world.run(until=71.0)
    assert at_work == [[1, 2], [0, 1, 2]] and statuses[0].left_out == ["a/gpu0 (excluded)"]


def with_lying_successors():
    """Return a run on one machine without GPUs, on which r0 and all that replace it negate their slopes."""
    world = steady(4, 300, Faults(4, machines="a"), check_share=0.02, is_repeatable=True)
    world.liars = {f"r{number}": 0 for number in (0, *range(4, 200))}
    world.is_exact = False
    rewinds = []
    world.before_action = lambda _, action: isinstance(action, Rewind) and rewinds.append(world.acknowledged)
    return world, rewinds


def test_a_successor_in_the_place_of_a_wrong_result_is_checked_before_its_first_commit():
    world, rewinds = with_lying_successors()
    world.run(until=200.0)
    assert len(rewinds) == 1 and world.expected.ledger.startswith(world.disk.durable)


def test_a_run_that_keeps_going_back_ends_with_its_furthest_step(monkeypatch):
    monkeypatch.setattr(checks, "_due_on_probation", lambda state: [])
    world, rewinds = with_lying_successors()
    world.judge = lambda finish: (world.ends.append(finish), setattr(world, "finished", True))
    (end,) = world.run(until=400.0).ends
    assert end.reason == "numerics" and f"before step {rewinds[-4]}" in end.text


def test_a_machine_that_is_known_to_hang_stalls_nobody_again():
    world = FleetSimulation([1.0] * 5, tick=0.2)
    world.cluster.machines["m4"].defect = "hangs in pass"
    world.run(until=900.0)
    first, *later = said(world, "is stuck")
    steps = [end - start for start, end in zip(world.times, world.times[1:], strict=False) if start > first + 30]
    assert later and max(steps) < 2.2 * world.pass_seconds and sum(steps) / len(steps) < 1.05 * world.pass_seconds


def test_a_replica_on_trial_works_once_it_has_delivered():
    world = steady(4, 999, Faults(4, machines="abcd", slots=1), pass_seconds=lambda step: 5.0)
    world.hangs["r0"] = "pass"
    assert world.run(until=230.0).coordinator.state.contributions[-1].get("r4") == 1


def test_a_pass_that_fits_only_large_machines_goes_to_them_and_restarts_nobody():
    faults = Faults(8, machines="abcdefgh", slots=1, small="abcdefg", long_pass=0.1)
    world = steady(8, 20, faults).run()
    assert world.happened["passes that do not fit"] > 5 and not world.happened["replicas lost"] and len(world.ends) == 1


@pytest.mark.parametrize("defect", ["dies in pass", "hangs in pass", "raises in pass"])
def test_the_error_about_a_bad_row_names_its_pass_and_its_examples(defect):
    world = steady(3, 20, Faults(3, slots=1))
    world.faults = replace(world.faults, longest_start=60.0)
    world.tick = 10.0
    world.bad_rows[Item(Kind.PASS, 5, 1)] = defect
    world.progress.watch = lambda: None
    world.judge = lambda finish: (world.ends.append(finish), setattr(world, "finished", True))
    (end,) = world.run(until=50_000.0).ends
    assert end.step == 5 and "pass 1 of step 6" in end.text and "examples 501" in end.text


@pytest.mark.parametrize("defect", ["dies in load", "dies in pass", "raises in pass"])
def test_a_single_replica_moves_off_a_bad_gpu(defect):
    world = steady(2, 5, Faults(1, machines="a", slots=4, gpus=1))
    world.cluster.machines["a"].gpu_defects = {0: defect}
    (end,) = world.run().ends
    assert end.reason == "done" and world.happened["replicas lost"] == 2


@pytest.mark.parametrize("seconds", [900.0, pytest.param(7200.0, marks=release)])
def test_a_rendered_job_replaces_a_pod_whose_gpu_fails_its_loads(seconds):
    world = a_gpu_that_fails_its_loads(seconds)
    assert world.failed_starts <= 6 and len(world.coordinator.state.members) == 2
    assert {pod.node for pod in world.cluster.deleted} == {"node0"} and not world.cluster.dropped_requests
    assert said(world, "GPU node0/gpu0 is left out", "kubectl cordon node0")


def test_without_room_for_a_replacement_no_healthy_pod_is_given_up():
    world = a_gpu_that_fails_its_loads(900.0, spare=0)
    assert not world.cluster.dropped_requests and all(pod.node == "node0" for pod in world.cluster.deleted)


def test_a_new_pod_on_a_gpu_that_is_left_out_loads_nothing_and_the_status_names_its_node():
    world = RayJobSimulation({"bad": "a", "good": "a", "spare": "a", "last": "a"}, 2, 1)
    world.cluster.bad_nodes["bad"] = "raises in load"
    failures = []
    world.at(300.0, lambda: (failures.append(world.failed_starts), world.coordinator.scale(3)))
    statuses = status_at(world, 400.0)
    world.run(until=401.0)
    assert failures == [world.failed_starts] and said(world, "Ray has given it the GPU bad/gpu0")
    assert statuses[0].cordon_command == "kubectl cordon bad" and "bad/gpu0 (faulty)" in statuses[0].left_out
