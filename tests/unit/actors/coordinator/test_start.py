"""What a user learns before the first step: the traffic to expect, and the progress of the start."""

from __future__ import annotations

import logging

import pytest

from actors.protocol import wire
from actors.protocol.messages import Item
from actors.replica.actor import ReplicaActor
from actors.transport.link import EVALUATING, Stage
from launch.runtime.traffic import gathered_bytes
from tests.support.run_builder import write_config
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.step.records import Kind
from zoray.system.progress import Throttle, phase_of, progress, share_in

SPSA = {"method": "curvature", "directions": 16, "directions_per_pass": 1}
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
@pytest.mark.parametrize("keys", [{"method": None, "directions_per_pass": 2}, {"optimizer": "adamw"}])
def test_each_phase_of_a_start_has_a_share_that_advances_and_a_pass_has_none(tmp_path, monkeypatch, caplog, keys):
    monkeypatch.setattr(logging.getLogger("zoray"), "handlers", [])
    monkeypatch.setattr("zoray.system.progress._PROGRESS_SECONDS", 0.0)
    monkeypatch.setattr(progress, "filters", [])
    actor = ReplicaActor()
    path = write_config(tmp_path, trainable="calibrated", memory={"kind": "streamed"}, **keys)
    actor.load("r0", load(path), str(tmp_path))
    reply = actor.handshake(actor.make_trainable_file())
    actor.join(reply.header, bytes(32), {})
    first, *further = (Item(Kind.EVAL, 0, part) for part in range(reply.eval_batches))
    actor.work(wire.encode_request(first, further=further))
    for phase in (Stage.LOADING.value, Stage.TRAINABLE.value, Stage.CHECKING.value, EVALUATING):
        shares = [share_in(line, phase) for line in caplog.messages if phase_of(line) == phase]
        assert shares == sorted(shares) and shares[0] < 0.2 and shares[-1] > 0.6 and len(set(shares)) > 5, phase
    caplog.clear()
    actor.checked.worker.run_pass(0, 0)
    assert not caplog.messages


def test_a_log_gets_the_first_line_of_each_phase_and_then_one_in_30_seconds(monkeypatch):
    throttle = Throttle()
    shown = []
    for second in range(100):
        monkeypatch.setattr("time.monotonic", lambda now=second: now)
        if throttle.is_due(f"{'loading' if second < 65 else 'checking'}: {second}%"):
            shown.append(second)
    assert shown == [0, 30, 60, 65, 95]
