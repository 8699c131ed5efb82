"""Faults that runs on real machines have shown. That the simulation shows them too is the check of its model.

Each has two tests. One compares the simulation with what was seen. The other asks for the right behavior, and is
expected to fail. A fix deletes the first, and the mark of the second.
"""

from functools import cache
from itertools import pairwise

import pytest

from tests.support.simulation.clock import NEVER
from tests.support.simulation.cluster import PEERS
from tests.support.simulation.faults import Faults
from tests.support.simulation.requirements import Known
from tests.support.simulation.scenarios import after_step, steady
from zoray._core.protocol.messages import Kind

pytestmark = pytest.mark.slow


def not_fixed(reason):
    return pytest.mark.xfail(reason=reason, raises=AssertionError)


def step_seconds(world):
    return [end - start for start, end in pairwise(world.times)]


@cache
def slowed_down(seconds, steps):
    """Two replicas, whose passes take 0.3 s for ten steps, and longer from then on."""
    world = steady(2, 10 + steps, Faults(2), pass_seconds=lambda step: seconds if step >= 10 else 0.3)
    world.tick = 0.0 if seconds < 60 else 0.5
    world.judge = lambda finish: (world.ends.append(finish), setattr(world, "finished", True))
    world.progress.bound = lambda: NEVER
    return world.run()


def test_as_seen_slow_passes_pile_up_and_very_slow_ones_end_the_run():
    seen = [15, 45, 107, 60, 28]
    simulated = step_seconds(slowed_down(15.0, 6))[9:14]
    assert simulated[0] == pytest.approx(seen[0], abs=1) and sum(simulated) == pytest.approx(sum(seen), rel=0.2)
    world = slowed_down(180.0, 1)
    assert world.ends[0].reason == "failed" and world.happened["replicas lost"] >= 10


@not_fixed(Known.RESENT.value)
def test_slow_passes_are_computed_once():
    assert sum(step_seconds(slowed_down(15.0, 6))[9:]) <= 1.2 * 15 * 6


@not_fixed(Known.RESENT.value)
def test_a_very_slow_step_ends_no_run():
    world = slowed_down(180.0, 1)
    assert world.ends[0].reason == "done" and world.happened["replicas lost"] <= 2


@cache
def head_cut_off(seconds, shards):
    world = steady(6, 20, Faults(3, shards, slots=shards, max_machines=3))
    after_step(world, 5, 0.3, lambda: [world.silence(node, seconds, freezes=False) for node in "abc"])
    return world.run()


def test_as_seen_an_outage_of_20_s_ends_sharded_replicas_and_a_long_one_the_machines():
    def lost(seconds, shards):
        happened = head_cut_off(seconds, shards).happened
        return happened["replicas lost"], happened["machines dropped"]

    assert [lost(5.0, 2), lost(20.0, 1), lost(20.0, 2), lost(90.0, 1)] == [(0, 0), (0, 0), (3, 0), (3, 3)]


@not_fixed("a failed call ends a sharded replica")
def test_an_outage_that_ray_survives_costs_no_sharded_replica():
    assert not head_cut_off(20.0, 2).happened["replicas lost"]


@cache
def shards_apart():
    """The two machines of the only replica lose each other. A step takes 0.79 s."""
    world = steady(2, 10, Faults(1, 2, slots=1), pass_seconds=lambda step: 0.79)
    world.tick = 0.25
    after_step(world, 5, 0.1, lambda: world.cluster.interrupt(world.cluster.machines["b"], NEVER, "cuts", PEERS))
    world.run()
    return world.warnings[0][0] - world.times[5]


@cache
def first_pass_hangs():
    world = steady(1, 3, Faults(1))
    world.tick = 10.0
    world.hangs["r0"] = "pass"
    return world.run().times[0]


def test_as_seen_a_stuck_replica_is_released_after_186_steps_or_after_hours():
    assert shards_apart() == pytest.approx(140, rel=0.1)
    assert first_pass_hangs() >= 2.5 * 3600


@not_fixed(Known.STUCK.value)
def test_a_stuck_replica_is_named_within_30_s():
    assert shards_apart() <= 30


@not_fixed(Known.STUCK.value)
def test_a_stuck_replica_is_replaced_within_minutes():
    assert first_pass_hangs() <= 300


@cache
def first_snapshot_hangs():
    world = steady(6, 40, Faults(3, 2, slots=2), save_steps=10, check_share=0.03)
    world.tick = 2.0

    def hang(process, action):
        if getattr(action, "items", None) and action.items[0][:2] == (Kind.SNAPSHOT, 10):
            world.replicas[action.replica].hangs_in = "snapshot"
            world.before_action = lambda *_: None

    world.before_action = hang
    return world.run()


def test_as_seen_a_stuck_writer_stops_all_snapshots_and_the_last_step_without_a_word():
    world = first_snapshot_hangs()
    assert not {20, 30} & {snapshot.step for snapshot in world.snapshots}
    assert world.times[38] < 200 and world.times[39] - world.times[9] == pytest.approx(1800, rel=0.05)
    assert all(at > world.times[39] for at, _ in world.warnings)


@not_fixed(Known.STUCK.value)
def test_a_stuck_writer_holds_up_neither_other_snapshots_nor_the_end():
    world = first_snapshot_hangs()
    assert {20, 30} <= {snapshot.step for snapshot in world.snapshots} and world.now < 400


@cache
def turns_bad(shards):
    """Every pass on the only replica's machine raises an error from step 7 on. Two machines are idle."""
    world = steady(1, 10, Faults(1, shards, slots=shards))
    after_step(world, 6, 0.0, lambda: setattr(world.cluster.machines["a"], "defect", "raises in pass"))
    return world.run().ends[0]


def test_as_seen_a_bad_machine_ends_a_run_of_one_whole_replica_and_shards_move_away():
    assert (turns_bad(1).reason, turns_bad(1).step) == ("failed", 7) and "every replica" in turns_bad(1).text
    assert turns_bad(2).reason == "done"


@not_fixed(Known.BAD_MACHINE.value)
def test_a_bad_machine_ends_no_run_beside_idle_ones():
    assert turns_bad(1).reason == "done"


@cache
def with_autoscaler(fault):
    world = steady(4, 60, Faults(4, machines="abcd", slots=1, max_machines=8), pass_seconds=lambda step: 10.0)
    world.tick = 5.0
    if fault == "preempted":
        world.at(20.0, lambda: world.silence("a"))
    else:
        world.cluster.machines["a"].defect = fault
    return world.run().happened


def test_as_seen_the_autoscaler_replaces_a_lost_machine_and_not_one_whose_gpu_is_gone():
    assert with_autoscaler("preempted")["machines ordered"] == 1
    assert with_autoscaler("raises in load")["replicas lost"] > 15


@not_fixed(Known.BAD_MACHINE.value)
def test_a_machine_whose_gpu_is_gone_is_replaced():
    assert with_autoscaler("raises in load")["machines ordered"] == 1


@cache
def liar(silence):
    """Machine a negates its slopes, and is silent for a while in the last check."""
    world = steady(4, 12, Faults(4, machines="abcd", slots=1), pass_seconds=lambda step: 10.0, check_share=0.03)
    world.liars = {"a": 2}
    world.is_exact = False
    if silence:
        after_step(world, 10, 13.0, lambda: world.silence("a", silence, freezes=False))
    world.run()
    return world.disk.durable == world.expected.ledger, bool(world.warnings), world.happened


def test_as_seen_a_short_silence_lets_a_liar_escape():
    assert liar(0.0)[0]
    assert liar(5.0)[2][f"known: {Known.MISSED_CHECK.value}"]


@not_fixed(Known.MISSED_CHECK.value)
def test_a_liar_that_is_silent_in_the_last_check_is_found_or_the_run_warns():
    is_right, has_warned, _ = liar(5.0)
    assert is_right or has_warned
