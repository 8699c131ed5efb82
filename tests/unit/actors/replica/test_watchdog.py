"""What a process says of its progress, and that it runs a repeated call only once."""

import gc
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from actors.cluster.server import ReplicaServer
from actors.replica import watchdog
from actors.transport import records
from actors.transport.link import OutOfOrder
from zoray.system import pulse


@pytest.fixture
def dog(monkeypatch):
    monkeypatch.setattr(watchdog, "INTERVAL", 0.0)
    monkeypatch.setattr(watchdog, "_bytes_moved", lambda: 0)
    return watchdog.Watchdog()


@pytest.fixture
def without_collections():
    gc.disable()
    yield
    gc.enable()


def advances(dog, work=lambda: None):
    before = dog.look(True)
    work()
    return dog.look(True).beats > before.beats


def test_work_and_waits_with_time_left_count_and_a_standstill_shows_where_it_is(dog):
    assert dog.look(True) is None
    with dog.during("work"):
        assert advances(dog, pulse.advance) and not advances(dog)
        with pulse.waiting(60.0):
            assert advances(dog)
        with pulse.waiting(0.0):
            assert not advances(dog)
            stacks = dog.look(True).stacks  # a secret in this line
            assert "test_watchdog.py" in stacks and "secret" not in stacks
            assert ".py" not in dog.look(False).stacks


@pytest.mark.parametrize("between_looks", [pulse.advance, lambda: None], ids=["progress", "standstill"])
def test_a_look_keeps_no_memory_of_the_pass_that_it_has_seen(dog, without_collections, between_looks):
    def run_pass():
        block = np.zeros(8)
        with ThreadPoolExecutor(1) as beside:
            assert beside.submit(dog.look, True).result()
            between_looks()
            assert beside.submit(dog.look, True).result()
        return weakref.ref(block)

    with dog.during("work"):
        assert run_pass()() is None


def test_a_written_reply_keeps_no_memory_of_its_bytes(without_collections):
    message = bytes(1000)
    before = sys.getrefcount(message)
    records.write_reply(message)
    assert sys.getrefcount(message) == before


@pytest.mark.parametrize(("name", "uses_gpu", "counts"), [("load", 0, True), ("load", 1, False), ("work", 0, False)])
def test_a_busy_core_counts_only_in_a_start_on_cpus(dog, name, uses_gpu, counts, monkeypatch):
    monkeypatch.setattr(watchdog, "_uses_gpu", lambda: uses_gpu)
    monkeypatch.setattr(dog, "_has_computed", lambda now: True)
    with dog.during(name):
        assert advances(dog) == counts


@pytest.mark.slow
def test_compiling_counts_for_a_limited_time_and_running_compiled_code_does_not(dog, monkeypatch):
    import torch

    seen = []

    def backend(graph, inputs):
        seen.append(advances(dog))
        with monkeypatch.context() as patch:
            patch.setattr(pulse, "LONGEST_PREPARATION", 0.0)
            seen.append(advances(dog))
        return lambda *tensors: seen.append(advances(dog)) or graph(*tensors)

    with dog.during("work"):
        torch.compile(lambda tensor: tensor + 1, backend=backend)(torch.ones(1))
    assert seen == [True, False, False]


def test_a_repeated_call_gets_its_first_reply_and_new_ones_run_in_order():
    class Counting(ReplicaServer):
        def __init__(self):
            self.runs = 0
            self.end()

        def work(self, request):
            self.runs += 1
            return bytes([self.runs])

    server = Counting()
    assert server.serve(1, b"\0", 1) == b"\1"
    server.serve(1, records.write_request(records.FindMissingFiles([])), 2)
    assert [server.serve(epoch, b"\0", number)[0] for epoch, number in [(1, 1), (1, 3), (2, 3)]] == [1, 2, 3]
    with pytest.raises(OutOfOrder):
        server.serve(2, b"\0", 5, after=4)
    assert [server.serve(2, b"\0", number, after=number - 1)[0] for number in (4, 5)] == [4, 5]
