"""`trainable: scales` on Ray: a resumed run, whose last steps a guest makes, has the bits of an undisturbed one."""

from contextlib import ExitStack

import pytest

from tests.support.four_bits import model_keys
from tests.support.guests import guest, without_own_replica
from tests.support.ray_runs import after, assert_same_result

pytestmark = pytest.mark.release


def test_a_resume_and_a_guest_change_no_bit(inputs, launch, pool, tmp_path):
    keys = {"model": model_keys("groups", tmp_path)["base"], "trainable": "scales", "lr_scheduler_type": "constant"}
    keys |= {"replicas": 1, "save_steps": 2}
    undisturbed = launch(inputs.config(**keys, max_steps=8))
    first = launch(inputs.config(**keys, max_steps=3))
    with ExitStack() as guests:

        async def guest_comes(coordinator):
            guests.enter_context(guest(coordinator.folder, pool, "desk"))
            await without_own_replica(coordinator)

        resumed = launch(inputs.config(**keys, max_steps=8), first.folder, after({4: guest_comes}))
    assert_same_result(resumed, undisturbed)
    assert resumed.snapshots_loaded and resumed.logged("guest desk")
