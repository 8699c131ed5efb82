"""Programs that drive replicas with the calls of release 0.2.0 get the results that they got."""

import asyncio

import pytest
import ray

from actors.coordinator import settings
from actors.exporter import Exporter
from actors.fleet import Fleet
from actors.journal import Journal
from actors.pool import ReplicaProcesses
from actors.trackers import Trackers
from zoray import Ledger, Replica
from zoray.data.load import Batches, load_task
from zoray.models.load import load_model, load_tokenizer
from zoray.protocol.messages import Item, Kind, PassResult
from zoray.protocol.wire import encode_request
from zoray.runs import RunFolder

pytestmark = pytest.mark.slow

FIRST_PASS = Item(Kind.PASS, 0, 0)


@pytest.fixture
def config(inputs):
    return inputs.config(replicas=1)


@pytest.fixture
def loss(config):
    """The loss of the first pass, computed in this process."""
    task = load_task(config, load_tokenizer(config))
    model = load_model(config, num_labels=task.num_labels)
    batches = Batches(config, task, model)
    assert isinstance(batches, Batches) and batches.of_evaluation(0)["labels"].equal(task.eval_batch(0)["labels"])
    replica = Replica(model, config.seed)
    replica.prove(batches.first())
    return pytest.approx(
        PassResult.of(replica.run_pass(0, config.passes[0], batches.of_pass(0, 0), config.epsilon), 0, 0).loss
    )


def test_processes_join_and_run_a_pass(config, pool, loss, tmp_path):
    async def program():
        replica = ReplicaProcesses(ray.get_runtime_context().get_node_id(), config, pool)
        try:
            await replica.load("a", config, str(tmp_path))
            introduction = await replica.actors[0].introduce.remote(core_file=b"")
            assert settings(config, introduction.eval_batches).directions == config.directions
            assert await replica.call("join", bytes(32), {}) == [(0, ())]
            (answer,), _ = await replica.work("a", [(FIRST_PASS, encode_request(FIRST_PASS, b""))])
            return answer
        finally:
            replica.end(healthy=True)

    assert asyncio.run(program()).payload.loss == loss


def test_a_fleet_starts_and_runs_a_pass(config, pool, loss, tmp_path):
    async def program():
        folder = RunFolder.create(config, "old")
        journal = Journal(folder, Exporter("old", config.model, 1), 1, Trackers(config, folder), False)
        events = asyncio.Queue()
        fleet = Fleet(config, str(tmp_path), journal, events, pool)
        try:
            with Ledger.create(folder.ledger, (await fleet.start()).header) as ledger:
                fleet.admit(ledger)
                joined = await events.get()
                fleet.assign(joined.replica, (FIRST_PASS,), b"")
                return await events.get()
        finally:
            await fleet.close()
            journal.close()

    assert asyncio.run(program()).payload.loss == loss
