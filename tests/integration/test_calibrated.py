"""A run with calibrated adapters does not depend on the replica that calibrates, or on those that follow."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.support.guests import guest, without_own_replica
from tests.support.ray_recipes import LONG
from tests.support.ray_runs import after, assert_same_result

pytestmark = pytest.mark.slow

KEYS = {"trainable": {"calibrated": {"examples": 8}}, "method": None, "learning_rate": None, "replicas": 1, "delay": 1}


@pytest.mark.release
def test_a_guest_continues_what_a_streamed_replica_has_calibrated(inputs, launch, pool):
    resident = launch(inputs.config(**LONG | KEYS))
    with ExitStack() as guests:

        async def guest_comes(coordinator):
            guests.enter_context(guest(coordinator.folder, pool, "desk"))
            await without_own_replica(coordinator)

        ran = launch(inputs.config(**LONG | KEYS, memory={"kind": "streamed"}), at=after({3: guest_comes}))
    assert_same_result(ran, resident)
