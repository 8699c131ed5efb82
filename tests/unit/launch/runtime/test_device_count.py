"""`submit`, `scale`, `plan` and `render` say how many GPUs a run takes, and how many replicas fit."""

from urllib.parse import urlsplit

import pytest
from typer.testing import CliRunner

from actors.membership.messages import NodesSeen
from actors.membership.rebalancing import rebalance
from actors.membership.roster import Membership, NodeView
from actors.metrics.device_count import capacity_of, describe_devices, room_for
from launch.cli import app
from launch.jobs.room import room_notes
from tests.support.paths import ROOT
from tests.support.run_builder import write_config
from zoray.errors import ResourceError
from zoray.schema import RunConfig

SHARDED = {"gpus_per_replica": 1, "replicas": 4, "memory": {"kind": "zero3", "shards": 2}}
COUNT = "4 replicas × 2 shards = 8 GPUs"

LISTS = {
    "nodes": [
        {"node_id": "head", "resources_total": {}},
        {"node_id": "a", "resources_total": {"CPU": 16, "GPU": 8, "accelerator_type:A100": 1}},
        {"node_id": "b", "resources_total": {"CPU": 2, "GPU": 4, "accelerator_type:L4": 1}},
    ],
    "actors": [
        {"node_id": "a", "required_resources": {"GPU": 2}},
        {"node_id": "a", "required_resources": {"GPU_group_0_abc": 2}},
    ],
    "placement_groups": [{"bundles": [{"node_id": "a", "unit_resources": {"GPU": 2}}]}],
}


def config(**keys):
    return RunConfig.model_validate({"model": "m", "max_steps": 1, "task": {"kind": "causal_lm", "train": "t"}, **keys})


def dashboard(path):
    return {"data": {"result": {"result": LISTS[urlsplit(path).path.removeprefix("/api/v0/")]}}}


@pytest.mark.parametrize(
    ("keys", "count"),
    [
        (SHARDED, COUNT),
        ({"gpus_per_replica": 0.5}, "4 replicas × 0.5 GPUs = 2 GPUs"),
        ({**SHARDED, "gpus_per_replica": 0, "threads_per_replica": 3}, "4 replicas × 2 shards × 3 CPUs = 24 CPUs"),
    ],
)
def test_the_count_shows_each_factor(keys, count):
    assert describe_devices(config(**keys), 4) == count


def test_submit_counts_what_other_work_leaves_free():
    (note,) = room_notes(config(**SHARDED), dashboard)
    assert COUNT in note and "room for 3 replicas" in note and "1 will wait" in note
    assert "room for 1 replica" in room_notes(config(**SHARDED, accelerator_type="L4"), dashboard)[0]


def test_a_run_is_submitted_without_the_dashboards_lists():
    def refuse(path):
        raise ResourceError("404")

    (note,) = room_notes(config(**SHARDED), refuse)
    assert COUNT in note and "room for" not in note


def test_scale_counts_a_replica_once_before_and_after_ray_has_reserved_its_room():
    members = Membership(1, shards=2)
    assert capacity_of(members) is None
    for now, room in ((1.0, 6), (2.0, 4)):
        members, _ = rebalance(members, NodesSeen((NodeView("a", room), NodeView("b", 8, draining=True)), now), now)
        assert len(members.replicas) == 1 and capacity_of(members) == 6
    assert capacity_of(Membership(1, nodes=(NodeView("laptop", room_for({"GPU": 0}, {})),))) is None


@pytest.mark.slow
def test_plan_and_render_count_the_shards(tmp_path):
    path = write_config(tmp_path, base=str(ROOT / "tests" / "model"), **SHARDED)

    def said(verb, *words):
        return CliRunner().invoke(app, [verb, str(path), *words], catch_exceptions=False).output

    machine = ("--host-memory=99GiB", "--device-memory=24GiB", "--devices-per-machine=6")
    planned = said("plan", *machine)
    assert COUNT in planned and "holds 3 replica" in planned
    assert "= 8 CPUs" in said("plan", "gpus_per_replica=0", "threads_per_replica=1", *machine)
    rendered = said("render", "--max-replicas=5")
    assert COUNT in rendered and "at most 5 replicas" in rendered
    assert "asks for 2 GPUs" in rendered and "--pods-per-replica 2" in rendered
    assert "asks for" not in said("render", "--pods-per-replica=2")


@pytest.mark.parametrize(("zones", "replicas"), [("a", 0), ("ab", 1), ("abcd", 1), ("aaab", 1), ("aabb", 2)])
def test_submit_and_scale_count_by_zone(zones, replicas, monkeypatch):
    views = tuple(NodeView(str(number), 1, zone=zone) for number, zone in enumerate(zones))
    assert capacity_of(Membership(4, shards=2, nodes=views)) // 2 == replicas
    one_gpu = {"resources_total": {"CPU": 1, "GPU": 1}}
    nodes = [{"node_id": view.node, "labels": {"zoray.io/zone": view.zone}} | one_gpu for view in views]
    monkeypatch.setitem(LISTS, "nodes", nodes)
    assert f"room for {replicas} replica" in room_notes(config(**SHARDED), dashboard)[0]
