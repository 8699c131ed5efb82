"""What a user learns before the first step: the traffic to expect, and the progress of the start."""

from __future__ import annotations

import logging

import pytest

from actors.replica import ReplicaActor
from launch._internal.runtime.traffic import gathered_bytes
from tests.support.run_builder import write_config
from zoray._core.config.load import load
from zoray._core.memory.blocks import transformer_blocks
from zoray._core.schema import RunConfig
from zoray._core.system.progress import progress

SPSA = {"directions": 16, "directions_per_pass": 1}
ADAMW = {"optimizer": "adamw", "batch_size": 16, "per_pass_batch_size": 1}


@pytest.mark.parametrize(
    ("keys", "replicas", "shards", "copies"),
    [(SPSA, 2, 1, 0), (SPSA, 1, 2, 1), (SPSA, 2, 4, 6), (SPSA, 9, 4, 12), (ADAMW, 1, 2, 16), (ADAMW, 2, 4, 24)],
)
def test_the_plan_counts_the_copies_of_the_weights_that_shards_receive(keys, replicas, shards, copies):
    task = {"kind": "causal_lm", "train": "t"}
    memory = {"kind": "zero3", "shards": shards}
    config = RunConfig(model="m", max_steps=9, task=task, dtype="bfloat16", replicas=replicas, memory=memory, **keys)
    assert gathered_bytes(config, {"layers.0.up.weight": (100, 10)}) == 2000 * copies


@pytest.mark.slow
def test_each_block_of_the_checks_tells_of_progress_and_no_block_of_a_pass(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(logging.getLogger("zoray"), "handlers", [])
    actor = ReplicaActor()
    actor.load("r0", load(write_config(tmp_path)), str(tmp_path))
    calls = []
    for block in transformer_blocks(actor._model):
        block.register_forward_pre_hook(lambda *_: calls.append(None))
    monkeypatch.setattr("zoray._core.system.progress._PROGRESS_SECONDS", 0.0)
    monkeypatch.setattr(progress, "filters", [])
    reply = actor.handshake(actor.make_trainable_file())
    assert len({line for line in caplog.messages if "block" in line}) == len(calls) > 0
    actor.join(reply.header, bytes(32), {})
    caplog.clear()
    actor.worker.run_pass(0, 0)
    assert not caplog.messages
