"""Training yields to requests: a replica pauses while its run is served, and never for good."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack

import psutil
import pytest
import torch

from actors.replica import yielding
from actors.replica.yielding import Yielding, is_serving, serving_request
from zoray.step.records import Kind

RUN = os.urandom(32)


class Clock:
    """Time that passes only when someone sleeps; `then` is called after each sleep."""

    def __init__(self) -> None:
        self.now = 0.0
        self.then: Callable[[], object] = lambda: None

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.then()


@pytest.mark.parametrize(("served", "seconds", "paused"), [(RUN, 2, 2), (RUN, 1000, 4), (bytes(32), 2, 0)], ids="abc")
def test_a_pass_of_a_second_waits_for_its_runs_request_but_four_seconds_at_most(
    served: bytes, seconds: float, paused: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(yielding, "time", clock := Clock())
    block = torch.nn.Identity()
    replica = Yielding(RUN, [block], [])
    with replica.during(Kind.PASS):
        clock.now += 1
    for _ in range(2):  # a pause does not make the next one longer
        with ExitStack() as request, replica.during(Kind.PASS):
            request.enter_context(serving_request(served))
            started = clock.now
            clock.then = lambda end=started + seconds, request=request: clock.now >= end and request.close()
            block(block(0))
            assert clock.now - started == pytest.approx(paused, abs=0.05)
            clock.now += 1


@pytest.mark.slow
def test_an_engine_is_suspended_and_goes_on_when_the_server_is_killed() -> None:
    code = "from actors.replica.yielding import serving_request\n"
    code += f"with serving_request({RUN!r}): print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        subprocess.Popen(["cat"], **pipes) as engine,
        subprocess.Popen([sys.executable, "-c", code], **pipes) as server,
    ):
        replica = Yielding(RUN, [], [psutil.Process(engine.pid)])
        replica._computed[Kind.PASS] = 1000
        server.stdout.readline()
        with replica.during(Kind.PASS):
            assert os.WIFSTOPPED(os.waitpid(engine.pid, os.WUNTRACED)[1])
            server.kill()
            assert os.WIFCONTINUED(os.waitpid(engine.pid, os.WCONTINUED)[1])
    assert not is_serving(RUN)
