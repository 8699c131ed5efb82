"""The whole self-check runs once for each platform. Later replicas confirm it, and then compute the same bits."""

import asyncio
import json
import logging
from unittest.mock import patch

import pytest
import torch

from actors.replica.actor import ReplicaActor
from actors.storage.self_checks import FILE, SelfChecks
from tests.support import sharded
from tests.support.run_builder import write_config
from zoray.run.folder import RunFolder
from zoray.run_file.load import load
from zoray.shards.blocks import transformer_blocks
from zoray.shards.process_group import Rendezvous
from zoray.step.loading.check import Reference

CALIBRATED = {"method": None, "trainable": {"calibrated": {"examples": 8}}, "directions_per_pass": 2}
ADAMW = {"optimizer": "adamw"}


@pytest.fixture(autouse=True)
def own_handlers(monkeypatch):
    monkeypatch.setattr(logging.getLogger("zoray"), "handlers", [])


def start(path, *overrides, after=None, spoil=lambda model: None):
    """Return a replica's handshake, the forwards of its self-check, and its first pass."""
    actor = ReplicaActor()
    actor.load("r0", load(path, [f"threads_per_replica={torch.get_num_threads()}", *overrides]), str(path.parent))
    file = actor.make_trainable_file()
    spoil(actor.loaded.model)
    forwards = []
    counting = transformer_blocks(actor.loaded.model)[-1].register_forward_pre_hook(lambda *_: forwards.append(None))
    with counting, patch.object(Reference, "check"):
        reply = actor.handshake(file, self_checks=dict([after] if after else []))
        actor.join(reply.header, bytes(32), {})
    return reply, len(forwards), repr(actor.checked.worker.run_pass(0, 0))


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("store", ["resident", "streamed"])
@pytest.mark.parametrize("keys", [{}, CALIBRATED, ADAMW], ids=["all weights", "calibrated", "adamw"])
def test_a_later_replica_takes_two_forwards_and_computes_the_same(tmp_path, keys, store):
    path = write_config(tmp_path, memory={"kind": store}, **keys)
    first, whole, expected = start(path)
    later, forwards, result = start(path, after=first.self_check)
    assert forwards == 2 < whole
    assert (later.header, later.swept, result) == (first.header, first.swept, expected)


@pytest.mark.slow
@pytest.mark.parametrize("target", ["torch.backends.cpu.get_cpu_capability", "importlib.metadata.version"])
def test_other_hardware_and_other_libraries_get_the_whole_check(tmp_path, target):
    path = write_config(tmp_path)
    first, whole, _ = start(path)
    with patch(target, return_value="99"):
        later, forwards, _ = start(path, after=first.self_check)
    assert forwards == whole and later.self_check[0] != first.self_check[0]


@pytest.mark.slow
def test_a_model_that_mixes_rows_does_not_confirm_a_shared_forward(tmp_path):
    def mix_rows(model):
        model.get_input_embeddings().register_forward_hook(lambda *call: call[-1] * len(call[-1]))

    path = write_config(tmp_path)
    first, _, _ = start(path)
    later, _, _ = start(path, after=first.self_check, spoil=mix_rows)
    assert first.identity.proof["by_row"] and not later.identity.proof["by_row"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "old", "new"),
    [({}, "{", "["), ({}, '"shared_blocks":[]', '"shared_blocks":["x"]'), (ADAMW, '"shifted":true', '"shifted":false')],
)
def test_wrong_findings_are_made_again(tmp_path, keys, old, new):
    path = write_config(tmp_path, **keys)
    first, _, expected = start(path)
    platform, findings = first.self_check
    later, _, result = start(path, after=(platform, findings.replace(old, new)))
    assert later.self_check == first.self_check and result == expected


def test_a_resume_reads_the_findings_unless_their_file_is_damaged(tmp_path):
    store = RunFolder(tmp_path).store
    checks = SelfChecks(store)
    checks.add("platform", "findings")
    asyncio.run(checks.store())
    assert asyncio.run(SelfChecks(store).read(has_begun=True)) == {"platform": "findings"}
    (tmp_path / FILE).write_bytes(b'{"\xff')
    assert asyncio.run(SelfChecks(store).read(has_begun=True)) == {}


def start_shards(folder, tiny_model, **keys):
    tiny_model("llama", folder)
    path = write_config(folder, base=str(folder / "llama"), **keys)
    rendezvous = Rendezvous("127.0.0.1")
    command = ("-m", "tests.support.programs.sharded_start")
    texts = sharded.outputs([sharded.start(*command, rank, rendezvous.address, path) for rank in range(2)])
    assert all(text.endswith("}]\n") for text in texts), "\n".join(texts)
    return [json.loads(text.splitlines()[-1]) for text in texts]


@pytest.mark.release
@pytest.mark.parametrize("keys", [CALIBRATED, ADAMW], ids=["calibrated", "adamw"])
def test_shards_gather_the_model_nine_times_at_the_start_and_twice_at_a_join(tmp_path, tiny_model, keys):
    for first, later in start_shards(tmp_path, tiny_model, **keys):
        assert first.pop("gathers") <= 9 and later.pop("gathers") <= 2
        assert later == first
