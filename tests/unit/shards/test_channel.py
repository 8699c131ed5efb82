"""Two shards' channels in one process, over a link that carries a tensor only when it is asked for, as gloo does."""

import threading
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from types import SimpleNamespace

import pytest
import torch

from tests.support.sharded import outputs, start
from zoray.shards.pipeline import channel
from zoray.shards.pipeline.channel import Channel, OutOfStep
from zoray.shards.pipeline.cuts import MESSAGES_UNDER_WAY
from zoray.shards.process_group import Rendezvous


@pytest.fixture
def link(monkeypatch):
    """A channel's group is its rank. `buffers` has the address of each payload, at both ends."""
    asked = [Queue(), Queue()]
    link = SimpleNamespace(buffers=set(), error=None)

    def send(tensor, rank, _):
        if link.error:
            raise link.error
        target, done = asked[rank].get(timeout=60)
        target.copy_(tensor)
        if tensor.nbytes >= 256:
            link.buffers |= {tensor.data_ptr(), target.data_ptr()}
        done.set()

    def recv(tensor, _, own_rank):
        done = threading.Event()
        asked[own_rank].put((tensor, done))
        done.wait()

    def deferred(transfer):
        return lambda *arguments: SimpleNamespace(wait=lambda _: transfer(*arguments))

    monkeypatch.setattr(channel, "distributed", SimpleNamespace(isend=deferred(send), irecv=deferred(recv)))
    link.ends = [Channel(rank, torch.device("cpu")) for rank in range(2)]
    return link


def test_equal_rows_travel_once_and_arrive_in_memory_of_their_own(link):
    rows = torch.randn(3, 5, 32).bfloat16()
    sent = [rows[[0, 0, 1, 0, 2, 1]], rows.transpose(1, 2)]
    with ThreadPoolExecutor(1) as other:
        other.submit(lambda: [link.ends[1].send(0, tensor, ["note"]) for tensor in sent])
        received = [link.ends[0].receive(1) for _ in sent]
    assert all(
        torch.equal(one, tensor) and note == ["note"] for (one, note), tensor in zip(received, sent, strict=True)
    )
    assert link.ends[0].received == 2 * rows.nbytes


def test_a_sender_runs_ahead_by_a_few_messages_in_the_same_buffers(link):
    sent = []
    is_full = threading.Event()

    def send_all():
        values = torch.zeros(1, 64)
        with link.ends[1].in_background([0]):
            for number in range(20):
                link.ends[1].send(0, values.fill_(number))
                sent.append(number)
                if len(sent) == 2 * MESSAGES_UNDER_WAY:
                    is_full.set()

    with ThreadPoolExecutor(1) as other:
        sending = other.submit(send_all)
        with link.ends[0].in_background([1]):
            assert is_full.wait(60)
            for number in range(20):
                assert len(sent) <= number + 2 * MESSAGES_UNDER_WAY
                assert link.ends[0].receive(1)[0].unique().tolist() == [number]
        sending.result()
    assert len(link.buffers) <= 2 * MESSAGES_UNDER_WAY


def test_a_message_that_nobody_has_read_ends_the_shard(link):
    def send_one():
        with link.ends[1].in_background([0]):
            link.ends[1].send(0, torch.ones(2, 2))

    with ThreadPoolExecutor(1) as other:
        other.submit(send_one)
        with pytest.raises(OutOfStep), link.ends[0].in_background([1]):
            pass


def test_a_failed_transfer_is_raised_in_the_thread_that_computes(link):
    link.error = RuntimeError("connection closed")
    with pytest.raises(RuntimeError, match="closed"), link.ends[1].in_background([0]):
        for _ in range(1 + MESSAGES_UNDER_WAY):
            link.ends[1].send(0, torch.ones(2, 2))


@pytest.mark.slow
def test_on_gloo_a_sweep_outlasts_the_groups_timeout_and_not_a_neighbors_death():
    rendezvous = Rendezvous("127.0.0.1")
    upper, lower = outputs(
        [start("-m", "tests.support.programs.long_sweep", rank, rendezvous.address) for rank in "01"]
    )
    assert "sweep done" in lower, lower
    assert "received [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0]" in upper and "the neighbor has died" in upper, upper
