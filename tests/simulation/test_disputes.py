"""Nothing that a check has disputed stays in the ledger, however the job ends."""

import pytest

from actors.protocol import checks
from actors.protocol import messages as m
from tests.support.simulation.clock import NEVER
from tests.support.simulation.cluster import Machine
from tests.support.simulation.faults import Faults
from tests.support.simulation.scenarios import after_step, said, steady

pytestmark = pytest.mark.slow
with_and_without_delay = pytest.mark.parametrize("delay", [0, 1])


def on_machines(names, steps, delay=0, share=0.1, **settings):
    """Return a run with one replica on each machine, whose ledger must be right whatever it warns of."""
    faults = Faults(len(names), machines=names, slots=1, max_machines=len(names) + (len(names) > 2))
    return steady(4, steps, faults, check_share=share, delay=delay, is_repeatable=True, **settings)


def first_job(world):
    """Play a schedule that no user resumes."""
    world.judge = lambda finish: (world.ends.append(finish), setattr(world, "finished", True))
    (end,) = world.run(until=2000.0).ends
    return end


def has_only_right_steps(world):
    return world.expected.ledger.startswith(world.disk.durable)


@pytest.fixture
def only_final_checks(monkeypatch):
    """Leave a fault to the check of a stop, or of the last step."""
    monkeypatch.setattr(checks, "_FIRST_GAP", 10**9)
    return 1e-9


@with_and_without_delay
def test_two_replicas_that_disagree_are_replaced_and_repeat_the_steps_since_their_last_good_check(delay):
    world = on_machines("ab", 40, delay)
    world.liars["r1"] = 20
    rewinds = []
    world.before_action = lambda _, action: isinstance(action, m.Rewind) and rewinds.append(action.step)
    (end,) = world.run().ends
    assert end.reason == "done" and world.happened["undecided"] == 1
    assert len(rewinds) == 1 and 0 < rewinds[0] <= 20
    assert said(world, "r0", "released") and said(world, "r1", "released")


@with_and_without_delay
@pytest.mark.parametrize("first_wrong", [0, 20, 39])
def test_a_second_dispute_fails_the_run_and_names_both_devices(delay, first_wrong):
    world = on_machines("ab", 40, delay)
    world.liars["b"] = first_wrong
    end = first_job(world)
    assert end.reason == "numerics" and " on a " in end.text and " on b " in end.text
    assert world.happened["undecided"] == 2 and end.step <= first_wrong and has_only_right_steps(world)


def test_the_error_names_the_gpus_of_one_machine():
    world = steady(4, 40, Faults(2, machines="a", slots=2, gpus=1), check_share=0.1, is_repeatable=True)
    world.liars["a/gpu1"] = 20
    end = first_job(world)
    assert "a/gpu0" in end.text and "a/gpu1" in end.text and has_only_right_steps(world)


@with_and_without_delay
def test_a_resume_on_a_repaired_device_ends_with_the_right_ledger(delay):
    world = on_machines("ab", 40, delay)
    world.liars["b"] = 20
    assert [end.reason for end in world.run().ends] == ["numerics", "done"]


@with_and_without_delay
def test_a_takeover_remembers_the_first_dispute(delay):
    world = on_machines("ab", 40, delay)
    world.liars["b"] = 20

    def take_over(_, action):
        if isinstance(action, m.AppendCommit) and world.happened["rewinds"] and not world.happened["lost coordinators"]:
            world.take_over(NEVER)

    world.before_action = take_over
    assert first_job(world).reason == "numerics" and world.happened["lost coordinators"] == 1
    assert len(said(world, "no third")) == 2 and has_only_right_steps(world)


@pytest.mark.parametrize("others", ["b", "bc"])
def test_checks_within_one_machine_count_for_nothing_once_others_disagree_with_it(others):
    world = steady(4, 80, Faults(2, machines="a", slots=2), check_share=0.25, is_repeatable=True)
    world.liars["a"] = 0

    def add_machines():
        assert world.coordinator.state.counters.checks
        for name in others:
            world.cluster.add(Machine(name, 1))
        world.coordinator.scale(2 + len(others))

    after_step(world, 20, 0.1, add_machines)
    first_job(world)
    assert said(world, "steps 0 to", "computed again")


def test_faults_of_two_processes_that_are_far_apart_end_no_run():
    world = on_machines("ab", 50, share=1.0)
    world.liars = {"r1": 5, "r3": 40}
    assert len(world.run().ends) == 1 and world.happened["undecided"] == 2


@with_and_without_delay
@pytest.mark.parametrize("machines", ["ab", "abc"])
def test_a_slight_fault_of_a_process_leaves_nothing_in_the_ledger(delay, machines):
    world = on_machines(machines, 40, delay)
    world.liars["r1"] = 12
    world.lie_factor = 1.01
    assert first_job(world).step == 40 and has_only_right_steps(world) and not said(world, "not deterministic")


@with_and_without_delay
@pytest.mark.parametrize("share", [1.0, 0.1])
def test_kernels_that_are_not_deterministic_end_no_run_and_cost_two_disputes_at_most(delay, share):
    world = on_machines("ab", 30, delay, share=share)
    world.liars["b"] = 0
    world.lie_factor = 1.01
    assert first_job(world).step == 30 and said(world, "not deterministic")
    assert world.happened["undecided"] <= 2 and not said(world, "left out")


def test_results_that_may_differ_between_honest_machines_end_no_run():
    world = steady(4, 20, Faults(2, machines="ab", slots=1), check_share=0.5, results_vary=True)
    world.liars["b"] = 0
    assert first_job(world).step == 20 and said(world, "check_share")


@with_and_without_delay
@pytest.mark.parametrize(("machines", "liar"), [("ab", "r1"), ("abcd", "r2"), ("abcd", "c")])
def test_a_stop_checks_the_last_steps(delay, machines, liar, only_final_checks):
    world = on_machines(machines, 40, delay, only_final_checks)
    world.liars[liar] = 10
    after_step(world, 15, 0.1, lambda: world.coordinator.stop())
    end = first_job(world)
    assert end.reason == "stopped" and end.step <= 10 and has_only_right_steps(world)
    assert said(world, "a resume computes them again") and not said(world, "are computed again")


@with_and_without_delay
def test_a_stop_of_healthy_replicas_keeps_all_steps_and_takes_a_few_passes(delay, only_final_checks):
    world = on_machines("ab", 40, delay, only_final_checks)
    after_step(world, 15, 0.1, lambda: world.coordinator.stop())
    end = first_job(world)
    assert end.step == 16 and end.digest and world.happened["checks"] and not world.warnings
    assert world.now - world.times[15] < 5.0


def test_a_stop_names_the_replica_that_it_could_not_check(only_final_checks):
    world = on_machines("abc", 40, share=only_final_checks)
    after_step(world, 15, 0.1, lambda: world.silence("c"))
    world.at(50.0, lambda: world.coordinator.stop())
    assert first_job(world).reason == "stopped" and said(world, "last check of slopes", "r2")


@with_and_without_delay
@pytest.mark.parametrize("how", ["power cut", "two stops"])
def test_a_resume_takes_back_what_a_faulty_device_did_in_a_job_that_ended_unchecked(delay, how, only_final_checks):
    world = on_machines("abcd", 30, delay, only_final_checks)
    world.liars["c"] = 10

    def stop_twice():
        world.coordinator.stop()
        world.coordinator.stop()

    after_step(world, 15, 0.1, world.cut_power if how == "power cut" else stop_twice)
    assert world.run().job > 2 and world.happened["wrong_slopes"] == 1
    assert world.disk.durable == world.expected.ledger


@with_and_without_delay
def test_the_last_check_names_the_replica_that_nobody_confirms_and_its_snapshot_is_not_used(delay):
    world = steady(2, 12, Faults(2, machines="ab", slots=1), save_steps=6, delay=delay)
    world.is_exact = False
    world.corrupt["r0"] = 12
    after_step(world, 8, 0.1, lambda: world.silence("b", 40.0))
    assert said(world.run(), "last check of weights", "r0")
    assert 12 in [snapshot.step for snapshot in world.snapshots]
    assert [snapshot.step for snapshot in world.usable_snapshots()] == [0, 6]


def test_a_snapshot_beside_a_silent_replica_is_not_used():
    world = steady(2, 24, Faults(2, machines="ab", slots=1), save_steps=6)
    after_step(world, 8, 0.1, lambda: world.silence("b", 25.0))
    usable = [snapshot.step for snapshot in world.run().usable_snapshots()]
    assert 12 in [snapshot.step for snapshot in world.snapshots] and 12 not in usable and 24 in usable


def with_a_slow_replica(steps, delay, share):
    world = steady(12, steps, Faults(4, machines="abcd", slots=1, max_machines=5), check_share=share, delay=delay)
    world.speeds["r3"] = 20.0
    return world


@with_and_without_delay
def test_no_check_but_the_last_waits_for_a_slow_replica(delay):
    world = with_a_slow_replica(60, delay, 0.25).run()
    steps = [end - start for start, end in zip(world.times[10:], world.times[11:-1], strict=False)]
    assert world.happened["checks"] > 5 and max(steps) < 15.0  # one of its passes takes 20 s


@pytest.mark.every(2)
@with_and_without_delay
def test_a_slow_replica_is_checked_all_the_same(delay):
    world = with_a_slow_replica(80, delay, 0.25)
    world.speeds["r3"] = 3.5
    world.liars["d"] = 20
    assert world.run().happened["wrong_slopes"] == 1 and said(world, "r3", "released")[0] < world.times[-20]
