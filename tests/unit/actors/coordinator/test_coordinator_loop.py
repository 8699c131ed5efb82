"""The coordinator's loop on asyncio, with its thread and its ledger, and a replica that replies at once."""

import asyncio
import threading

from tests.support.coordinator_loop import train
from zoray.errors import ResourceError
from zoray.step.step import Committer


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
        append = coordinator.training.ledger.append

        def fail_and_append(commit):
            coordinator.events.put_nowait(ResourceError("no machine is left"))
            append(commit)

        coordinator.training.ledger.append = fail_and_append

    finish, rows = train(tmp_path, disturb)
    assert (finish.reason, finish.step, finish.text, rows) == ("failed", 1, "no machine is left", [0])
