"""What a slow, stuck, cut-off or bad machine costs."""

from itertools import pairwise

import pytest

from actors.fleet.failed_passes import FailedPasses
from tests.support.simulation.clock import NEVER
from tests.support.simulation.cluster import PEERS
from tests.support.simulation.faults import Faults
from tests.support.simulation.guests import SimulatedGuestLink
from tests.support.simulation.scenarios import after_step, said, steady
from tests.support.simulation.trace import healthy_and_sick
from zoray.step.records import Kind

pytestmark = pytest.mark.slow


def step_seconds(world):
    return [end - start for start, end in pairwise(world.times)]


def starts_on(world, machine):
    return sum(machine in replica.nodes for replica in world.named.values())


def break_down(world, machine, defect):
    world.cluster.machines[machine].defect = defect


@pytest.mark.parametrize(
    ("seconds", "shows_progress", "restarts"), [(15.0, False, 0), (180.0, True, 0), (180.0, False, 2)]
)
def test_passes_that_become_slow_are_computed_once_unless_they_seem_stuck(seconds, shows_progress, restarts):
    world = steady(2, 14, Faults(2, machines="a"), pass_seconds=lambda step: seconds if step >= 10 else 0.3)
    world.shows_progress = shows_progress
    world.spread = 0.02
    world.run()
    assert world.happened["replicas lost"] == restarts and len(world.ends) == 1
    assert sum(step_seconds(world)[9:]) <= 1.05 * 4 * seconds + 140 * bool(restarts)
    assert restarts or not world.warnings


@pytest.mark.parametrize(("seconds", "slots", "lost"), [(20.0, 2, 0), (40.0, 1, 0), (90.0, 2, 2)])
def test_an_outage_costs_sharded_replicas_only_if_ray_drops_their_machines(seconds, slots, lost):
    machines = "abcd"[: 4 // slots]
    world = steady(4, 20, Faults(2, 2, machines, slots, max_machines=4))
    after_step(world, 5, 0.3, lambda: [world.silence(node, seconds, freezes=False) for node in machines])
    assert world.run().happened["replicas lost"] == lost


def test_shards_that_lose_each_other_are_named_in_the_log_and_the_status_and_are_replaced():
    world = steady(2, 10, Faults(1, 2, slots=1), pass_seconds=lambda step: 0.79)
    after_step(world, 5, 0.1, lambda: world.cluster.interrupt(world.cluster.machines["b"], NEVER, "cuts", PEERS))
    statuses = []
    world.at(60.0, lambda: statuses.append(world.coordinator.coordinator.status()))
    world.run()
    assert said(world, "r0", "a, b", "stuck", "pass 0 of step 7")[0] - world.times[5] <= 30
    assert said(world, "r0", "model.py:1") and 120 <= max(step_seconds(world)) <= 140
    assert "step 7" in statuses[0].replicas[0].stuck_in and "r0 on a, b" in statuses[0].progress.activity


@pytest.mark.parametrize(
    ("phase", "machines", "seconds"),
    [("pass", "ab", 40), ("pass", "a", 140), ("load", "ab", 40), ("make_trainable_file", "ab", 40)],
)
def test_the_only_replica_hangs_before_its_first_step(phase, machines, seconds):
    world = steady(1, 3, Faults(1, machines=machines))
    world.hangs["r0"] = phase
    assert world.run().times[0] <= seconds and said(world, "r0", "stuck")[0] <= 35


@pytest.mark.parametrize("seconds", [1.0, 30.0])
def test_a_hang_pauses_the_others_for_less_than_four_steps_though_every_step_is_checked(seconds):
    world = steady(4, 16, Faults(4, machines="abcd", slots=1), pass_seconds=lambda step: seconds, check_share=1.0)
    after_step(world, 5, 0.0, lambda: setattr(world.replicas["r1"], "hangs_in", "pass"))
    steps = step_seconds(world.run())
    assert max(steps[:-1]) - steps[3] <= 4 * seconds
    assert said(world, "r1", "stuck")[0] - world.times[5] <= max(30, 4 * seconds)


def test_a_long_first_sweep_does_not_make_the_others_wait_longer_for_a_hang():
    world = steady(6, 16, Faults(1, 2, slots=2))
    world.at(10.0, lambda: world.coordinator.scale(3))
    after_step(world, 10, 0.0, lambda: setattr(world.replicas["r0"], "hangs_in", "pass"))
    steps = step_seconds(world.run())
    assert steps[9] < 1.1 and max(steps[:-1]) - steps[9] <= 4


def test_a_stuck_writer_holds_up_no_other_snapshot_and_the_end_only_until_the_limit():
    world = steady(6, 40, Faults(3, 2, slots=2), save_steps=10, check_share=0.03)

    def hang(process, action):
        if getattr(action, "items", None) and action.items[0][:2] == (Kind.SNAPSHOT, 10):
            world.replicas[action.replica].hangs_in = "snapshot"
            world.before_action = lambda *_: None

    world.before_action = hang
    assert {20, 30} <= {snapshot.step for snapshot in world.run().usable_snapshots()}
    assert world.now - world.times[9] < 135 and said(world, "last check")


@pytest.mark.parametrize("machine", "abc")
def test_a_full_disk_costs_no_snapshot_and_is_not_tried_again(machine):
    world = steady(3, 12, Faults(3, slots=1), save_steps=2)
    world.item_seconds = lambda item: 1.0 if item.kind is Kind.PASS else 0.01
    world.cluster.machines[machine].full_until = NEVER
    assert set(range(2, 13, 2)) <= {snapshot.step for snapshot in world.run().usable_snapshots()}
    assert world.happened["snapshots without room"] == len(said(world, f"on {machine}", "No space")) <= 1


def test_a_guest_that_claims_progress_forever_does_not_keep_the_run_from_its_end(monkeypatch):
    async def advances(link):
        return None

    monkeypatch.setattr(SimulatedGuestLink, "standstill", advances)
    world = steady(4, 12, Faults(1, guests=("desk",)), pass_seconds=lambda step: 3.0, check_share=0.03)
    after_step(world, 6, 0.0, lambda: setattr(world.guests[0], "hangs_in", "pass"))
    assert world.run().now - world.times[-2] < 160 and said(world, "desk", "last check")


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("defect", ["raises in pass", "dies in pass", "gives NaN"])
def test_the_only_replica_moves_away_from_a_machine_that_turns_bad(defect, shards):
    world = steady(2, 10, Faults(1, shards, slots=shards), is_repeatable=True)
    after_step(world, 6, 0.0, lambda: break_down(world, "a", defect))
    assert len(world.run().ends) == 1 and world.happened["replicas lost"] == 1


def test_good_digests_do_not_keep_a_replica_whose_passes_all_fail():
    world = steady(3, 20, Faults(3, slots=1), save_steps=1)
    break_down(world, "a", "raises in pass")
    assert said(world.run(), "r0 is released")


def test_a_pass_that_one_machine_has_no_room_for_and_the_other_fails_at_ends_the_run():
    world = steady(3, 10, Faults(4, machines="ad", slots=2, max_machines=2, small="a"), is_repeatable=True)
    world.is_long = lambda item: item.step == 7 and item.part == 0
    after_step(world, 6, 0.0, lambda: break_down(world, "d", "raises in pass"))
    world.judge = lambda finish: (world.ends.append(finish), setattr(world, "finished", True))
    (end,) = world.run(until=400.0).ends
    assert (end.reason, end.step) == ("failed", 7) and "memory" in end.text


def test_work_that_fails_everywhere_ends_the_run_in_a_fresh_process_and_bans_nobody():
    world = steady(3, 10, Faults(3, slots=1))
    after_step(world, 6, 0.0, lambda: [break_down(world, machine, "raises in pass") for machine in "abc"])
    world.run(until=200.0)
    assert (world.ends[0].reason, world.ends[0].step) == ("failed", 7)
    assert said(world, "r3", "joins") and not said(world, "left out")


@pytest.mark.parametrize("replicas", [1, 4])
def test_the_autoscaler_replaces_a_machine_whose_gpu_is_gone(replicas):
    faults = Faults(replicas, machines="abcd"[:replicas], slots=1, max_machines=8)
    world = steady(replicas, 40, faults, pass_seconds=lambda step: 10.0)
    world.tick = 5.0
    break_down(world, "a", "raises in load")
    assert world.run().happened["machines ordered"] == 1 and len(world.ends) == 1
    assert world.happened["replicas lost"] <= 8


def test_a_bad_machine_is_left_out_for_a_growing_time_also_after_a_takeover():
    world = steady(2, 999, Faults(3, slots=1), pass_seconds=lambda step: 10.0)
    world.tick = 5.0
    break_down(world, "a", "raises in load")
    world.at(200.0, lambda: world.take_over(NEVER))
    world.run(until=1500.0)
    first, second, third = said(world, "machine a is left out")
    assert second - first >= 300 and third - second >= 600
    assert [at for at in said(world, "cannot join on a") if at > first] == [second, third]


def test_a_preemption_is_no_fault_of_the_other_shards_machine():
    world = steady(2, 999, Faults(1, 2, slots=1), pass_seconds=lambda step: 10.0)
    world.at(30.0, lambda: world.silence("b"))
    world.run(until=150.0)
    assert starts_on(world, "a") == 2 and not world.coordinator.members.failing


def test_the_second_wrong_digest_leaves_a_machine_out_and_no_healthy_replica_loads_again():
    world = steady(4, 999, Faults(4, machines="abcd", slots=1), save_steps=5)
    world.corrupt = {"r0": 8, "r4": 28}
    world.run(until=120.0)
    assert world.happened["rewinds"] == 2 and said(world, "machine a is left out")
    assert world.expected.ledger.startswith(world.disk.durable)
    assert [starts_on(world, machine) for machine in "abcd"] == [2, 1, 1, 1]


def test_an_excluded_machine_stays_without_a_replica_until_it_is_admitted():
    world = steady(2, 999, Faults(2, machines="ab", slots=1), pass_seconds=lambda step: 5.0)

    def choose(**names):
        world.coordinator.call_soon(lambda: world.coordinator.coordinator.choose_machines(**names))

    world.at(20.0, lambda: choose(exclude=["a"]))
    world.at(50.0, lambda: world.take_over(NEVER))
    world.at(100.0, lambda: world.coordinator.stop())
    world.at(250.0, lambda: choose(admit=["a"]))
    first, second = said(world.run(until=300.0), "joins", "on a")
    assert first < 20 < said(world, "r0 leaves")[0] < 30 and second > 250 and world.job == 2


@pytest.mark.parametrize(("silence", "is_found"), [(0.0, True), (5.0, True), (20.0, False)])
def test_a_liar_that_is_silent_in_the_last_check_is_found_or_the_run_warns(silence, is_found):
    world = steady(4, 12, Faults(4, machines="abcd", slots=1), pass_seconds=lambda step: 10.0, check_share=0.03)
    world.liars = {"a": 2}
    world.is_exact = is_found
    if silence:
        after_step(world, 10, 13.0, lambda: world.silence("a", silence, freezes=False))
    world.run()
    assert world.disk.durable == world.expected.ledger or said(world, "last check", "r0")


def test_the_last_check_covers_a_liar_that_has_run_all_passes():
    world = steady(1, 1, Faults(3, slots=1), check_share=0.01)
    world.liars = {"a": 0}
    assert world.run().happened["wrong_slopes"] == 1


def test_a_replica_that_wakes_up_in_its_start_leaves_if_its_successor_works():
    world = steady(1, 99, Faults(1))
    world.at(1.0, lambda: world.replicas["r0"].freeze(60.0))
    assert said(world.run(), "r0 leaves") and len(world.ends) == 1


def test_so_does_one_that_wakes_up_in_the_last_request_of_its_start(monkeypatch):
    world = steady(1, 99, Faults(1))
    ask = FailedPasses.ask

    async def ask_a_frozen_one(self, replica):
        if replica.name == "r1":
            world.replicas["r1"].freeze(60.0)
        await ask(self, replica)

    monkeypatch.setattr(FailedPasses, "ask", ask_a_frozen_one)
    after_step(world, 3, 0.3, lambda: world.replicas["r0"].crash())
    assert said(world.run(), "r1 leaves") and not said(world, "r1 joins") and len(world.ends) == 1


@pytest.mark.release
def test_three_sick_machines_take_little_from_five_healthy_ones():
    healthy, sick = healthy_and_sick(hours=2)
    assert sum(sick.sizes) >= 0.95 * sum(healthy.sizes)


def test_an_error_of_two_percent_is_found_among_like_machines():
    world = steady(3, 30, Faults(3, slots=1), check_share=0.1, is_repeatable=True)
    world.liars = {"b": 5}
    world.lie_factor = 1.02
    assert world.run().happened["wrong_slopes"] == 1 and world.disk.durable == world.expected.ledger
