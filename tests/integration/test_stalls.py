"""Real replicas say that they advance, or where they stand. `tests/simulation` has what the run makes of that."""

import time
from contextlib import ExitStack

import pytest

from tests.support.guests import guest, without_own_replica
from tests.support.ray_recipes import LONG, task
from tests.support.ray_runs import after, assert_same_result

EVOLUTION = {"method": "evolution", "epsilon": 0.1}  # so far that the answers differ, or the run has no signal
LIMIT = 10


def sleeping_in_blocks(*pauses):
    """Return a function for a replica's `__ray_call__`, after which its next blocks sleep for these seconds."""

    def slow_down(actor):
        from zoray.shards.blocks import transformer_blocks

        left = list(pauses)

        def sleep_in_block(*_):
            time.sleep(left.pop() if left else 0)

        for block in transformer_blocks(actor.loaded.model):
            block.register_forward_pre_hook(sleep_in_block)

    return slow_down


@pytest.mark.release
def test_generation_may_take_longer_than_the_limit_while_it_advances(inputs, launch):
    async def slow_down(coordinator):
        (actor,) = coordinator.fleet.links["r0"].actors
        await actor.__ray_call__.remote(sleeping_in_blocks(*[1] * 13))

    prompts = {**task(inputs, "variety"), "max_new_tokens": 16}
    config = inputs.config(replicas=1, task=prompts, **EVOLUTION, max_steps=4, stall_timeout=LIMIT)
    ran = launch(config, at=after({1: slow_down}))
    assert max(max(times) for times in ran.coordinator.state.durations.values()) > LIMIT
    assert ran.finish.reason == "done" and not ran.coordinator.state.counters.lost


@pytest.mark.release
def test_a_reward_has_its_own_timeout(inputs, launch):
    prompts = task(inputs, "slow_at_first")
    ran = launch(inputs.config(replicas=1, task=prompts, **EVOLUTION, max_steps=1, stall_timeout=LIMIT))
    assert ran.finish.reason == "done" and not ran.logged("stuck")


@pytest.mark.release
def test_a_guests_stuck_replica_is_named_with_its_stack_and_replaced(inputs, launch, pool, undisturbed):
    with ExitStack() as guests:

        async def hang(coordinator):
            host = guests.enter_context(guest(coordinator.folder, pool, "desk"))
            await without_own_replica(coordinator)
            (actor,) = host._replicas._replicas["r0"].link.actors
            await actor.__ray_call__.remote(sleeping_in_blocks(3600))

        ran = launch(inputs.config(replicas=1, stall_timeout=LIMIT, **LONG), at=after({3: hang}))
    assert_same_result(ran, undisturbed)
    assert ran.logged("desk/r1", "is stuck") and ran.logged("desk/r1", "sleep_in_block")
