"""The coordinator's loop on asyncio, with its thread and its ledger, and a replica that replies at once."""

import asyncio
import threading
import time

from actors.coordinator import Coordinator
from zoray._core.ledger.log import Ledger
from zoray._core.protocol import messages as m
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig
from zoray._core.step import Committer
from zoray.errors import ResourceError

KEYS = {"model": "m", "task": {"kind": "causal_lm", "train": "t"}, "max_steps": 3, "directions": 1}


def train(tmp_path, disturb):
    """Run the loop after `disturb(coordinator)`. Return how it ends, and the steps that have a row."""
    config = RunConfig.model_validate({**KEYS, "output_dir": str(tmp_path)})
    folder = RunFolder.create(config, "test")

    async def run(ledger):
        coordinator = Coordinator(config, str(folder.path), embedded=True)

        def assign(replica, items, commits, extent):
            (item,) = items
            payload = m.PassResult((1,), 1.0, 1.0) if item.kind is m.Kind.PASS else m.DigestValue(7)
            coordinator.events.put_nowait(m.Reply(replica, item, payload))

        coordinator.term = coordinator.lock.acquire().term
        coordinator.fleet.assign = assign
        coordinator.ledger = ledger
        coordinator.state = coordinator._first_state(ledger, 0, None)
        coordinator.events.put_nowait(m.ReplicaReady("r0", 0))
        disturb(coordinator)
        try:
            return await coordinator._loop(time.monotonic)
        finally:
            coordinator.lock.release()
            coordinator.journal.close()

    with Ledger.create(folder.ledger, {}) as ledger:
        return asyncio.run(run(ledger)), [row["step"] for row in folder.rows("steps")]


def test_the_coordinator_replies_during_each_sum(tmp_path, monkeypatch):
    decide = Committer.commit
    replies = []

    def disturb(coordinator):
        loop = asyncio.get_running_loop()

        def sum_after_a_reply(*args, **keys):
            replied = threading.Event()
            loop.call_soon_threadsafe(lambda: (replies.append(coordinator.progress().step), replied.set()))
            assert replied.wait(30), "the event loop is blocked"
            return decide(*args, **keys)

        monkeypatch.setattr(Committer, "commit", sum_after_a_reply)

    finish, rows = train(tmp_path, disturb)
    assert finish.reason == "done" and replies == rows == [0, 1, 2]


def test_an_error_during_a_write_ends_the_run_after_the_steps_row(tmp_path):
    def disturb(coordinator):
        append = coordinator.ledger.append

        def fail_and_append(commit):
            coordinator.events.put_nowait(ResourceError("no machine is left"))
            append(commit)

        coordinator.ledger.append = fail_and_append

    finish, rows = train(tmp_path, disturb)
    assert (finish.reason, finish.step, finish.text, rows) == ("failed", 1, "no machine is left", [0])
