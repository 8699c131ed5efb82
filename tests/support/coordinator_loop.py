"""The coordinator's loop on asyncio, with a stand-in for its replica."""

import asyncio
from types import SimpleNamespace

from actors.coordinator.coordinator import Coordinator
from actors.coordinator.loop import TrainingLoop
from actors.coordinator.opening import _first_state
from actors.protocol import messages as m
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.step.records import Kind

KEYS = {"model": "m", "task": {"kind": "causal_lm", "train": "t"}, "max_steps": 3}
KEYS |= {"method": "curvature", "directions": 1}


def start_with_one_replica(coordinator, ledger):
    """Bring a coordinator to the start of its loop, with a replica that replies at once."""

    def assign(replica, items, commits, extent):
        (item,) = items
        payload = m.PassResult((1,), 1.0, 1.0) if item.kind is Kind.PASS else m.DigestValue(7)
        coordinator.events.put_nowait(m.Reply(replica, item, payload))

    coordinator.term = coordinator.lock.acquire().term
    coordinator._make_fleet(coordinator.config, None, None)
    parts = coordinator._parts()
    first = SimpleNamespace(eval_batches=0, eval_tokens=0, tokens_per_example=1.0, is_quantized=False, trainable=0)
    coordinator._training = TrainingLoop(parts, ledger, _first_state(parts, ledger, first, None), coordinator.report)
    coordinator.training._dispatch.assign = assign
    coordinator.events.put_nowait(m.ReplicaReady("r0", 0))


def train(tmp_path, disturb):
    """Run the loop after `disturb(coordinator)`. Return how it ends, and the steps that have a row."""
    config = RunConfig.model_validate({**KEYS, "output_dir": str(tmp_path)})
    folder = RunFolder.create(config, "test")

    async def run(ledger):
        coordinator = Coordinator(config, str(folder.path), embedded=True)
        start_with_one_replica(coordinator, ledger)
        disturb(coordinator)
        try:
            return await coordinator.training._loop()
        finally:
            coordinator.lock.release()
            coordinator.journal.close()

    with Ledger.create(folder.ledger, {}) as ledger:
        return asyncio.run(run(ledger)), [row["step"] for row in folder.rows("steps")]
