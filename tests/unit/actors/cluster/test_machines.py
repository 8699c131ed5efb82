"""Which machines have room, and what a run asks of Ray's autoscaler."""

from __future__ import annotations

import json
from typing import Any

import pytest

from actors.cluster import machines
from actors.cluster.autoscaler import request_machines
from actors.cluster.pool import ReplicaPool
from zoray.errors import ConfigError
from zoray.run_file.load import load


@pytest.fixture(autouse=True)
def one_busy_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray.nodes", lambda: [{"NodeID": "a", "Alive": True, "Resources": {"CPU": 4.0}}])
    monkeypatch.setattr("ray._private.state.available_resources_per_node", lambda: {"a": {"CPU": 1.0}})
    monkeypatch.setattr("actors.cluster.autoscaler.draining_nodes", dict)


def test_whole_amounts_are_integers(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[Any] = []
    monkeypatch.setattr("ray.autoscaler.sdk.request_resources", lambda bundles: asked.extend(bundles))
    assert request_machines({"CPU": 2.0, "GPU": 0.5}, 1) is None
    assert json.dumps(asked) == '[{"CPU": 2, "GPU": 0.5}, {"CPU": 3}]'


def test_a_request_that_fails_is_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(bundles: Any) -> None:
        raise TypeError("no fractions")

    monkeypatch.setattr("ray.autoscaler.sdk.request_resources", refuse)
    assert "no fractions" in str(request_machines({"GPU": 0.5}, 1))


@pytest.fixture
def two_types(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine with four T4s, and one with four A100s, of which the run `first` has three."""
    totals = {name: {"CPU": 8.0, "GPU": 4.0, f"accelerator_type:{name}": 1.0} for name in ("T4", "A100")}
    nodes = [{"NodeID": name, "NodeManagerHostname": name, "Alive": True, "Resources": totals[name]} for name in totals]
    free = totals | {"A100": totals["A100"] | {"CPU": 5.0, "GPU": 1.0}}
    group = {
        "name": ReplicaPool(run="first").name_of("zoray-0a-r0"),
        "state": "CREATED",
        "bundles": {rank: {"CPU": 1.0, "GPU": 1.0} for rank in range(3)},
        "bundles_to_node_id": dict.fromkeys(range(3), "A100"),
    }
    monkeypatch.setattr("ray.nodes", lambda: nodes)
    monkeypatch.setattr("ray.available_resources", lambda: totals["T4"] | totals["A100"] | {"CPU": 13.0, "GPU": 5.0})
    monkeypatch.setattr("ray._private.state.available_resources_per_node", lambda: free)
    monkeypatch.setattr(machines, "placement_group_table", lambda: {1: group, 2: group | {"state": "REMOVED"}})
    monkeypatch.setattr(machines, "draining_nodes", set)


@pytest.fixture
def needs(tmp_path):
    """`needs(*overrides)` returns what a process of that run needs."""
    path = tmp_path / "run.yaml"
    path.write_text("{model: a/b, task: {kind: causal_lm, train: a/b, max_length: 8}, max_steps: 1}")
    return lambda *overrides: ReplicaPool().needs_of_process(load(path, overrides))


@pytest.mark.parametrize("has_private_part", [True, False])
def test_only_gpus_of_the_chosen_type_have_room(two_types, needs, has_private_part, monkeypatch) -> None:
    def rooms(*overrides: str) -> list[int]:
        return [view.room for view in machines.find_machines(needs(*overrides))]

    if not has_private_part:
        monkeypatch.delattr("ray._private.state.available_resources_per_node")
    assert rooms("gpus_per_replica=1") == [4, 1]
    assert rooms("gpus_per_replica=1", "accelerator_type=A100") == [0, 1]
    assert rooms("gpus_per_replica=1", "accelerator_type=T4", "memory={kind: zero3, shards: 3}") == [4, 0]
    assert rooms("gpus_per_replica=0", "accelerator_type=A100") == [8, 5]


def test_the_keys_of_ray_train_do_not_lead_to_cpus(needs) -> None:
    assert needs("accelerator_type=A100")["GPU"] == 1
    with pytest.raises(ConfigError, match="gpus_per_replica") as raised:
        needs("use_gpu=true")
    assert "Leave it out" not in str(raised.value)


def test_the_autoscaler_is_asked_for_the_chosen_type(two_types, needs, monkeypatch) -> None:
    asked: list[Any] = []
    monkeypatch.setattr("ray.autoscaler.sdk.request_resources", lambda bundles: asked.extend(bundles))
    assert request_machines(needs("gpus_per_replica=2", "accelerator_type=A100"), 1) is None
    assert [(bundle["GPU"], "accelerator_type:A100" in bundle) for bundle in asked] == [(2, True), (3, True)]


def test_a_run_without_room_is_told_what_is_free_and_who_has_the_rest(two_types, needs) -> None:
    text = machines.no_room(needs("gpus_per_replica=2", "accelerator_type=A100")).what
    for fact in ("2 GPU (A100)", "1 of 4 GPU (A100)", "4 of 4 GPU (T4)", "3 GPU by run first"):
        assert fact in text


def test_room_in_two_zones_is_not_said_to_be_missing(two_types) -> None:
    for node, zone in zip(machines.ray.nodes(), "ab", strict=True):
        node["Labels"] = {"zoray.io/zone": zone}
    text = machines.no_room({"GPU": 5}, 5).what
    assert "no single zone" in text and "together" not in text
    assert "4 of 4 GPU (T4) on 1 machine in a" in text and "1 of 4 GPU (A100) on 1 machine in b" in text
    assert "together" in machines.no_room({"GPU": 6}, 6).what
