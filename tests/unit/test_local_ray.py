"""A local Ray is started again if its raylet aborts, and only then."""

import os
from unittest.mock import Mock

import pytest
import ray
from ray._private import ray_constants
from ray._private.node import Node

from launch.runtime.local_ray import start_local_ray


@pytest.fixture
def starts(monkeypatch):
    """`starts(*outcomes)` lets `ray.init` fail with so many dead processes, or succeed at None; returns the nodes."""
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(ray_constants, "ENABLE_RAY_CLUSTER", True)

    def arrange(*outcomes):
        nodes = []

        def init(**_):
            dead = outcomes[len(nodes)]
            nodes.append(Mock(dead_processes=lambda: ["raylet"] * dead))
            Node.start_api_server(nodes[-1])
            if dead is not None:
                raise TimeoutError

        monkeypatch.setattr(ray, "init", init)
        return nodes

    return arrange


def test_what_is_left_of_an_aborted_start_is_ended(starts):
    nodes = starts(1, None)
    start_local_ray()
    assert [node.kill_all_processes.called for node in nodes] == [True, False]


@pytest.mark.parametrize("outcomes", [(1, 1, 1), (0,)])
def test_a_start_fails_after_three_aborts_or_one_other_fault(starts, outcomes):
    nodes = starts(*outcomes)
    with pytest.raises(TimeoutError):
        start_local_ray()
    assert len(nodes) == len(outcomes)
