"""Neither a fault nor a weight store changes the ledger of any optimizer.

The runs have each pair of an optimizer, a fault and a store. tests/simulation has the schedules of faults.
"""

import functools
import os
import signal

import pytest

from tests.support.ray_recipes import ADAMW, BACKPROP, HYBRID, policy_config
from tests.support.ray_runs import after, assert_same_result, until_active

pytestmark = pytest.mark.slow

OPTIMIZERS = ["spsa", "muon", "adamw", "policy gradient"]
KEYS = {
    "spsa": {"directions_per_pass": 2},
    "muon": BACKPROP,
    "adamw": ADAMW,
    "hybrid": HYBRID,
}
STORES = {"resident": "{kind: resident}", "streamed": "{kind: streamed}", "zero3": "{kind: zero3, shards: 2}"}


@pytest.fixture(scope="module")
def configure(inputs):
    def config(optimizer, store="resident"):
        keys = {"replicas": 1, "max_steps": 10, "save_steps": 2, "check_share": 0.5}
        keys["memory"] = {"kind": store, "shards": 2} if store == "zero3" else {"kind": store}
        if optimizer == "policy gradient":
            return policy_config(inputs, **keys)
        return inputs.config(**KEYS[optimizer] | keys)

    return config


@pytest.fixture(scope="module")
def alone(configure, launch):
    return functools.cache(lambda optimizer: launch(configure(optimizer)))


async def add_replica(coordinator, store):
    coordinator.scale(2, STORES[store])
    await until_active(coordinator, 2)


def join(launch, config, store):
    """A replica with the store joins a resident one, from its snapshot."""
    ran = launch(config(), at=after({3: lambda run: add_replica(run, store)}))
    assert ran.snapshots_loaded == [2]
    assert max(row["replicas"] for row in ran.folder.rows("steps")) == 2
    return ran


def kill(launch, config, store):
    """The last process of a replica with the store is killed, and another replica takes its place."""

    def kill_last(coordinator):
        os.kill(coordinator.fleet.handshake.replies["r0"].pids[-1], signal.SIGKILL)

    ran = launch(config(store), at=after({5: kill_last}))
    assert ran.coordinator.state.counters.lost == 1 and ran.snapshots_loaded == [4]
    return ran


def resume(launch, config, store):
    """The store goes on from a resident replica's snapshot, and a resident replica from the store's."""
    first = launch(config(), at=after({3: lambda run: run.stop()}))
    launch(config(store), first.folder, at=after({7: lambda run: run.stop()}))
    ran = launch(config(), first.folder)
    assert ran.snapshots_loaded == [2, 6]
    return ran


CASES = [
    (optimizer, fault, list(STORES)[(row + column) % len(STORES)])
    for row, optimizer in enumerate(OPTIMIZERS)
    for column, fault in enumerate([join, kill, resume])
]
CASES.append(("hybrid", resume, "zero3"))  # its first pass must run in all shards at once


@pytest.mark.matrix
@pytest.mark.parametrize(("optimizer", "fault", "store"), CASES)
def test_the_result_is_that_of_one_resident_replica(optimizer, fault, store, alone, configure, launch):
    reference = alone(optimizer)
    ran = fault(launch, functools.partial(configure, optimizer), store)
    assert_same_result(ran, reference)
    assert ran.folder.last("evaluations") == reference.folder.last("evaluations")
    counters = ran.coordinator.state.counters
    assert (counters.wrong_slopes, counters.diverged) == (0, 0)
