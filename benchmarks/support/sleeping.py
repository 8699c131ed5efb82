"""The real coordinator with replicas that sleep in place of computing.

Each replica is a Ray actor of its own, and is reached as any other. It checks the commits that it is sent, and its
passes have the size of SmolLM2-135M's adapter. It holds no model, so applying a commit takes no time.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import patch

import numpy as np

from actors.cluster.claims import ClaimedReplicaActor
from actors.cluster.pool import ReplicaPool
from actors.coordinator.coordinator import Coordinator
from actors.protocol.messages import DigestValue, Item, Payload, Reply, StepRecord
from actors.protocol.wire import decode_request, encode_reply, missing_commits
from actors.transport.records import HandshakeReply, JoinReply, Position, ProcessReport
from zoray import __version__
from zoray.ledger.commits import SLOPE_BLOCK
from zoray.ledger.header import Header
from zoray.run.folder import RunFolder
from zoray.run.identity import Identity, _config_digest, code_digest
from zoray.schema import RunConfig
from zoray.step.codecs.rounding import Rounding
from zoray.step.records import EncodedGradient, Kind, PassResult

LAYERS = 30
WEIGHTS_PER_RANK = 10_176
"""Weights of an adapter of rank 1 on the seven linear modules in one of SmolLM2-135M's layers."""


class SleepingReplica(ClaimedReplicaActor):
    """A replica without a model. A pass takes the same time and gives the same message whoever runs it.

    Attributes:
        weights: Size of the adapter.
        pass_seconds: Range from which the time of each pass is drawn, uniformly.
    """

    weights: ClassVar[int]
    pass_seconds: ClassVar[tuple[float, float]]

    def load(self, name: str, config: RunConfig, *_: Any) -> None:
        """Load nothing."""
        self.name = name
        self.config = config
        self._blocks = math.ceil(self.weights / SLOPE_BLOCK)

    def make_trainable_file(self) -> bytes:
        """Return that there is none."""
        return b""

    def handshake(self, *_: Any) -> HandshakeReply:
        """Describe an adapter of one matrix."""
        identity = Identity(__version__, code_digest(), _config_digest(self.config), "", "", "", {})
        header: Any = {"identity": {"proof": {}}, "sketches": [[self._blocks, SLOPE_BLOCK, 1.0]]}
        return HandshakeReply(identity, header, self.weights, self.weights, 0, 1.0, (), "here", (os.getpid(),))

    def join(self, header: Header, genesis: bytes, *_: Any) -> JoinReply:
        """Begin at step 0."""
        self._position = Position(0, genesis)
        return JoinReply(0, ())

    def position(self) -> Position:
        """Return where in the ledger it is."""
        return self._position

    def catch_up(self, commits: bytes) -> int:
        """Check the commits against the chain, and return the step after them."""
        for commit in missing_commits(commits, *self._position):
            self._position = Position(commit.step + 1, commit.hash)
        return self._position.step

    def work(self, request: bytes) -> bytes:
        """Sleep for a pass. A digest takes no time."""
        item, commits = decode_request(request)
        step = self.catch_up(commits)
        assert item.needed_step(self.config.delay) <= step <= item.step
        result: Payload = self._pass(item) if item.kind is Kind.PASS else DigestValue(step)
        return encode_reply(Reply(self.name, item, result))

    def report(self) -> ProcessReport:
        """Return an empty report."""
        return ProcessReport({}, None, ())

    def _pass(self, item: Item) -> PassResult:
        started = time.perf_counter()
        seconds = random.Random(f"{item.step}/{item.part}").uniform(*self.pass_seconds)
        rng = np.random.default_rng([item.step, item.part])
        scales = rng.integers(80, 88, self._blocks, np.uint8).tobytes()
        slopes = rng.bytes(self._blocks * Rounding(self.config.slope_bits).block_bytes)
        time.sleep(max(0.0, started + seconds - time.perf_counter()))
        sketches = EncodedGradient(1000, scales, slopes)
        return PassResult((), 0.0, 1.0, probe_seconds=seconds, sketches=sketches, gradient_rms=1.0)


@contextmanager
def sleeping_replicas(rank: int, least_seconds: float, most_seconds: float) -> Iterator[None]:
    """Let the coordinators of this process start replicas that sleep, with an adapter of this rank."""

    class Replica(SleepingReplica):
        weights = LAYERS * WEIGHTS_PER_RANK * rank
        pass_seconds = (least_seconds, most_seconds)

    with (
        patch("actors.cluster.pool.ClaimedReplicaActor", Replica),
        patch("actors.cluster.fork_servers._may_fork", lambda: False),  # a fork server would import torch
    ):
        yield


async def train(
    folder: Path, replicas: int, steps: int, delay: int, embedded: bool, on_commit: Callable[[], None] = lambda: None
) -> Path:
    """Train with one pass for each replica and step, and the other defaults of `adamw`. Return the run's folder."""

    class Watched(Coordinator):
        async def report(self, record: StepRecord) -> None:
            await super().report(record)
            if record.update is not None:
                assert record.replicas == replicas, record.counters
                on_commit()

    keys = {"model": "none", "task": {"kind": "causal_lm", "train": "none"}, "output_dir": str(folder)}
    keys |= {"optimizer": "adamw", "learning_rate": 1e-4, "batch_size": replicas, "per_pass_batch_size": 1}
    keys |= {"replicas": replicas, "threads_per_replica": 1, "max_steps": steps, "delay": delay}
    config = RunConfig.model_validate(keys)
    path = RunFolder.create(config, f"delay-{delay}").path
    coordinator = Watched(config, str(path), pool=ReplicaPool(keep=False, embedded=embedded))
    await coordinator.prepare()
    while coordinator.status().count("active") < replicas:
        await asyncio.sleep(0.1)
    finish = await coordinator.run()
    assert finish.reason == "done", finish
    return path
