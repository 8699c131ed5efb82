"""A replica stays in one zone, unless the run would otherwise have none."""

import pytest

from tests.support.simulation.kubernetes import RayJobSimulation
from tests.support.simulation.scenarios import said

pytestmark = pytest.mark.slow


def zones_of_replicas(world):
    return sorted(tuple(shard.machine.zone for shard in replica.shards) for replica in world.alive())


def test_replicas_use_the_nodes_of_all_zones_and_each_stays_in_one():
    world = RayJobSimulation({"a1": "a", "b1": "b", "b2": "b", "c1": "c", "c2": "c"}, 2, 2)
    zones = []
    world.at(299.0, lambda: zones.extend(zones_of_replicas(world)))
    world.run(until=300.0)
    assert zones == [("b", "b"), ("c", "c")] and [pod.node for pod in world.cluster.deleted] == ["a1"]


def test_a_replica_moves_out_of_a_zone_that_has_no_more_nodes():
    world = RayJobSimulation({"a1": "a", "a2": "a", "b1": "b", "b2": "b"}, 1, 2)
    world.at(120.0, lambda: world.cluster.preempt("a2"))
    world.run(until=500.0)
    assert world.times[-1] > 470 and [pod.node for pod in world.cluster.workers] == ["b1", "b2"]


def zones_at(world, *times):
    seen = []
    for time in times:
        world.at(time, lambda: seen.append(zones_of_replicas(world)))
    return seen


@pytest.mark.parametrize("spare", [0, 1])
def test_two_nodes_in_two_zones_train_and_the_run_says_what_that_costs(spare):
    world = RayJobSimulation({"a1": "a", "b1": "b"}, 1, 2, spare)
    zones = zones_at(world, 150.0, 899.0)
    world.run(until=900.0)
    assert zones == [[("a", "b")]] * 2 and world.times[0] < 150 and world.times[-1] > 870
    assert len(said(world, "spans a and b", "GB")) == 1 and not world.failed_starts and not world.cluster.deleted
    assert said(world, "room for 1 in a, 1 in b")


def test_a_replica_that_spans_zones_moves_into_one_when_a_node_comes():
    world = RayJobSimulation({"a1": "a", "b1": "b"}, 1, 2)
    world.at(300.0, lambda: world.cluster.zones.update(b2="b"))
    zones = zones_at(world, 299.0, 400.0, 599.0)
    world.run(until=600.0)
    assert zones == [[("a", "b")], [("b", "b")], [("b", "b")]] and world.times[-1] > 570 and not world.failed_starts
    assert [pod.node for pod in world.cluster.workers] == ["b1", "b2"]


def test_a_replica_that_spans_zones_does_not_keep_later_nodes_from_pairing_up():
    world = RayJobSimulation({"a1": "a", "b1": "b"}, 2, 2)
    world.at(300.0, lambda: world.cluster.zones.update(a2="a", b2="b"))
    zones = zones_at(world, 299.0, 599.0)
    world.run(until=600.0)
    assert zones == [[("a", "b")], [("a", "a"), ("b", "b")]] and len(said(world, "which replaces")) == 1


def test_only_one_replica_spans_zones():
    world = RayJobSimulation({zone + "1": zone for zone in "abcd"}, 2, 2)
    zones = zones_at(world, 399.0)
    world.run(until=400.0)
    assert len(zones[0]) == 1 and world.times[-1] > 370


def test_two_zones_beat_a_bad_gpu_in_one():
    world = RayJobSimulation({"a1": "a", "a2": "a", "b1": "b"}, 1, 2)
    world.cluster.bad_nodes["a2"] = "raises in load"
    nodes = []
    world.at(899.0, lambda: nodes.extend(shard.machine.node for one in world.alive() for shard in one.shards))
    world.run(until=900.0)
    assert sorted(nodes) == ["a1", "b1"] and world.times[-1] > 870 and not said(world, "which replaces")
