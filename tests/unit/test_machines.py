"""What a run asks of Ray's autoscaler."""

from __future__ import annotations

import json
from typing import Any

import pytest

from actors._internal.cluster.autoscaler import request_machines


@pytest.fixture(autouse=True)
def one_busy_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray.nodes", lambda: [{"NodeID": "a", "Alive": True, "Resources": {"CPU": 4.0}}])
    monkeypatch.setattr("ray._private.state.available_resources_per_node", lambda: {"a": {"CPU": 1.0}})
    monkeypatch.setattr("actors._internal.cluster.autoscaler.draining_nodes", dict)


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
