"""The coordinator's loop on asyncio, with a stand-in for its replica."""

import asyncio
import time

from actors.coordinator.coordinator import Coordinator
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
    coordinator.fleet.assign = assign
    coordinator.ledger = ledger
    coordinator.state = coordinator._first_state(ledger, 0, None)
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
            return await coordinator._loop(time.monotonic)
        finally:
            coordinator.lock.release()
            coordinator.journal.close()

    with Ledger.create(folder.ledger, {}) as ledger:
        return asyncio.run(run(ledger)), [row["step"] for row in folder.rows("steps")]
