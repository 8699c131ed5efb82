"""When a machine counts as silent, and which machine is blamed for the end of a sharded replica."""

import asyncio
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from actors.cluster import heartbeats
from actors.membership.rebalancing import SILENCE_TIMEOUT
from actors.protocol.messages import Item
from actors.transport.link import Link
from zoray.errors import ResourceError
from zoray.step.records import Kind


def test_a_machine_is_silent_only_if_it_has_answered_before_and_the_own_one_still_does(monkeypatch):
    calls = {}
    closed = []
    warnings = []

    def channel_to(address, _):
        check = SimpleNamespace(future=lambda *_, **__: calls.setdefault(address, Future()))
        return SimpleNamespace(unary_unary=lambda _: check, close=lambda: closed.append(address))

    def round_with(*answering, seconds=SILENCE_TIMEOUT / 2):
        for address in answering:
            calls.pop(address).set_result(b"")
        return checks.check("own", seconds)

    monkeypatch.setattr(heartbeats, "channel_to", channel_to)
    checks = heartbeats.Heartbeats(warnings.append)
    checks.addresses = {name: name for name in ("own", "spot", "walled")}
    assert round_with() == {}
    assert round_with("own", "spot") == round_with(seconds=1000.0) == round_with("own") == {"own": True, "spot": True}
    assert round_with("own") == {"own": True, "spot": False}
    assert round_with("own", "spot")["spot"]
    assert ["walled" in text for text in warnings] == [True]
    checks.close()
    assert len(closed) == 3


class BrokenShards(Link):
    """The first shard notices the death of the second sooner than the transport does."""

    async def send(self, rank, request):
        if rank == 0:
            raise ResourceError("connection closed by peer")
        for _ in range(10):
            await asyncio.sleep(0)
        raise ConnectionError

    def release(self, *, healthy):
        pass


def test_the_machine_of_the_dead_shard_is_named_and_not_that_of_the_first_error():
    config = SimpleNamespace(at_site=lambda _: None, memory=SimpleNamespace(rules=SimpleNamespace(runs_jointly=False)))
    link = BrokenShards("r1", ("w1", "w2"), config, SimpleNamespace(job="job"))
    with pytest.raises(ResourceError):
        asyncio.run(link.run_items([Item(Kind.PASS, 0)], b"", None))
    assert link.lost_nodes == ["w2"]
