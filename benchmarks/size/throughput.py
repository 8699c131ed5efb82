"""Passes a second through one coordinator.

    python -m benchmarks.size.throughput

The coordinator is the real one, with its ledger, journal and checks, and every pass is a call through Ray. The 256
replicas do no work. They share one process, because a small machine has no room for 256. It needs an idle machine.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from pathlib import Path
from typing import Any

import ray

from actors.cluster.pool import CALL_OPTIONS, ReplicaPool
from actors.coordinator.coordinator import Coordinator
from actors.protocol.messages import DigestValue, Item, Reply, StepRecord
from actors.protocol.wire import decode_request, encode_reply, encode_request
from actors.transport.records import HandshakeReply, Join, is_record, read_request, write_reply
from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, compared, record
from launch.runtime.cluster import connect
from zoray import __version__
from zoray.run.folder import RunFolder
from zoray.run.identity import Identity, _config_digest, code_digest
from zoray.schema import RunConfig
from zoray.step.records import Kind, PassResult

REPLICAS = sized(256, 8)
PASSES = 2 * REPLICAS
WARM_UP = 10
STEPS = sized(30, 2)
_BARE_CALLS = 40


class IdleReplicas:
    """Answers for all replicas, at once and alike."""

    def __init__(self, introduction: HandshakeReply) -> None:
        self._replies: dict[str, Any] = {"handshake": introduction, "load": None, "report": ({}, None, ())}
        self._replies |= {"claim": 0, "missing_files": [], "make_trainable_file": b""}
        self._pass = encode_reply(Reply("", None, PassResult((100,), 0.1, 2.0)))
        self._digest = encode_reply(Reply("", None, DigestValue(1)))

    def serve(self, epoch: int, data: bytes, number: int = 0, after: int = 0) -> bytes:
        """See `ReplicaServer`."""
        if not is_record(data):
            return self._pass if decode_request(data)[0].kind is Kind.PASS else self._digest
        request = read_request(data)
        if isinstance(request, Join):
            self._replies |= {"join": (0, ()), "position": (0, request.genesis), "catch_up": 0}
        return write_reply(self._replies[request.method])


class SharedProcess(ReplicaPool):
    """Gives every replica the same process."""

    def __init__(self, actor: Any) -> None:
        super().__init__(keep=False, embedded=True)
        self._actor = actor

    def take(self, *_: Any) -> Any:
        """The process."""
        return self._actor

    def give_back(self, *_: Any, healthy: bool) -> None:
        """It stays."""


class Timed(Coordinator):
    """Notes the wall time and its CPU time at each commit."""

    times: list[tuple[float, float]]

    async def report(self, record: StepRecord) -> None:
        """See `Coordinator`."""
        await super().report(record)
        assert record.step < WARM_UP or record.replicas == REPLICAS
        self.times.append((time.perf_counter(), time.process_time()))


async def bare_calls(actor: Any) -> float:
    """The baseline: calls a second that Ray alone makes to the same actor, with as many under way."""
    request = encode_request(Item(Kind.DIGEST, 0))

    async def call_often() -> None:
        for _ in range(_BARE_CALLS):
            await actor.serve.remote(0, request)

    await actor.serve.remote(0, request)
    began = time.perf_counter()
    await asyncio.gather(*(call_often() for _ in range(REPLICAS)))
    return REPLICAS * _BARE_CALLS / (time.perf_counter() - began)


def main() -> None:
    """Measure, and record the figures."""
    connect()
    with tempfile.TemporaryDirectory() as folder:
        keys = {"directions": PASSES, "directions_per_pass": 1, "method": "mezo", "learning_rate": 1e-3}
        keys |= {"trainable": "full", "replicas": REPLICAS, "max_steps": WARM_UP + STEPS, "output_dir": folder}
        config = RunConfig.model_validate({"model": "none", "task": {"kind": "causal_lm", "train": "none"}, **keys})
        identity = Identity(__version__, code_digest(), _config_digest(config), "", "", "", {})
        introduction = HandshakeReply(identity, {"identity": {"proof": {}}}, 1, 1, 0, 1.0, (), "here", ())
        actor = ray.remote(IdleReplicas).options(**CALL_OPTIONS).remote(introduction)
        bare = asyncio.run(bare_calls(actor))
        pool = SharedProcess(actor)
        coordinator = Timed(config, str(RunFolder.create(config, Path(folder).name).path), pool=pool)
        coordinator.times = []

        async def train() -> None:
            await coordinator.prepare()
            while len(coordinator.fleet.handshake.replies) < REPLICAS or coordinator.events.qsize() < REPLICAS:
                await asyncio.sleep(0.1)
            finish = await coordinator.run()
            assert finish.reason == "done", finish

        asyncio.run(train())
    began, cpu_before = coordinator.times[WARM_UP - 1]
    ended, cpu_after = coordinator.times[WARM_UP + STEPS - 1]
    rate = STEPS * PASSES / (ended - began)
    cpu = 1e3 * (cpu_after - cpu_before) / (STEPS * PASSES)
    record(__file__, [Figure("passes", **compared(rate, bare), cpu_ms=cpu)])


if __name__ == "__main__":
    main()
