"""The coordinator's own loop, with a sum that takes long and an error that comes during a write."""

import asyncio
import threading

import pytest

from zoray.errors import ResourceError
from zoray.estimators.spsa import Spsa


@pytest.mark.slow
def test_it_replies_during_a_sum_and_reports_a_step_whose_write_an_error_overtakes(inputs, launch, monkeypatch):
    decide = Spsa.decide
    running = {}
    answered = []

    def ask(coordinator, done):
        answered.append(coordinator.status().state)
        done.set()

    def sum_until_answered(estimator, step, *args, **keys):
        if step == 1:
            done = threading.Event()
            running["loop"].call_soon_threadsafe(ask, running["coordinator"], done)
            assert done.wait(60), "the event loop is blocked"
        return decide(estimator, step, *args, **keys)

    async def at(coordinator, record):
        running.update(loop=asyncio.get_running_loop(), coordinator=coordinator)
        append = coordinator.ledger.append

        def fail_and_append(commit):
            coordinator.events.put_nowait(ResourceError("no machine is left"))
            append(commit)

        if record.step == 1:
            coordinator.ledger.append = fail_and_append

    monkeypatch.setattr(Spsa, "decide", sum_until_answered)
    ran = launch(inputs.config(replicas=1), at=at)
    assert answered == ["running"]
    assert (ran.finish.reason, ran.finish.step, ran.finish.text) == ("failed", 3, "no machine is left")
    assert [row["step"] for row in ran.folder.rows("steps")] == [0, 1, 2]
