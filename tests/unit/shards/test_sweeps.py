"""Work that shares a transfer of streamed weights has the bits that it has alone. `shards.py` does this for shards."""

from functools import partial
from unittest.mock import patch

import pytest
import torch
from torch import nn

from actors.protocol import wire
from actors.protocol.messages import Failed, Item, Reply
from actors.replica.actor import ReplicaActor
from tests.support.directions import commit_of
from tests.support.run_builder import write_config
from zoray.errors import RunError
from zoray.ledger.evaluation import Evaluation
from zoray.model.replica import Replica
from zoray.run_file.load import load
from zoray.schema.plan import Extent
from zoray.shards.streamed import Streamed
from zoray.step.records import Kind


class Blocks(nn.Module):
    def __init__(self, keeps_state=False):
        super().__init__()
        torch.manual_seed(0)
        self.keeps_state = keeps_state
        self.embed = nn.Embedding(20, 8)
        self.blocks = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))
        self.head = nn.Linear(8, 20)

    def forward(self, input_ids):
        states = self.embed(input_ids)
        self.length = input_ids.shape[1]
        for block in self.blocks:
            states = block(states).tanh() * (self.length if self.keeps_state else 1)
        return self.head(states)


def probes(replica, count=4):
    tokens = [torch.arange(2 * (4 + number)).view(2, -1) for number in range(count)]
    return [partial(replica.probe, 0, k, {"input_ids": ids, "labels": ids}, 1e-3) for k, ids in enumerate(tokens)]


def replicas(keeps_state=False):
    streamed = Replica(Blocks(keeps_state), memory=Streamed)
    probes(streamed)[0]()
    return Replica(Blocks(keeps_state)), streamed


@pytest.mark.slow
@pytest.mark.parametrize(("keeps_state", "free", "sweeps"), [(False, 2**40, 1), (False, 0, 4), (True, 2**40, 4)])
def test_passes_share_a_transfer_if_the_model_and_the_memory_allow_it(keeps_state, free, sweeps, caplog):
    resident, streamed = replicas(keeps_state)
    memory = streamed.memory
    with patch.object(memory, "room", return_value=free), patch.object(memory, "_fetch", wraps=memory._fetch) as fetch:
        assert memory.sweep(probes(streamed)) == [probe() for probe in probes(resident)]
    assert fetch.call_count == 3 * sweeps
    assert ("take turns" in caplog.text) == keeps_state


def test_a_sweep_that_fails_halfway_leaves_nothing_behind():
    resident, streamed = replicas()
    outcomes = iter([None, MemoryError()])

    def fail_second(*_):
        if error := next(outcomes):
            raise error

    with streamed.model.blocks[0].register_forward_pre_hook(fail_second), pytest.raises(MemoryError):
        streamed.memory.sweep(probes(streamed))
    assert torch.is_grad_enabled() and not any("forward" in vars(module) for module in streamed.model.modules())
    for replica in (resident, streamed):
        replica.apply(commit_of(0, [100, -100], eta=2.0**-9))
    assert streamed.memory.sweep(probes(streamed)) == [probe() for probe in probes(resident)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "swept"),
    [
        ({"method": "fzoo", "trainable": "lora", "delay": 1, "directions_per_pass": 1}, (Kind.PASS, Kind.EVAL)),
        ({"method": None, "trainable": "calibrated", "directions_per_pass": 2}, (Kind.PASS, Kind.EVAL)),
        ({"optimizer": "adamw"}, (Kind.EVAL,)),
    ],
)
def test_a_request_for_several_items_has_the_results_of_a_resident_replica(tmp_path, keys, swept):
    path = write_config(tmp_path, **keys)
    results = []
    for store in ("resident", "streamed"):
        actor = ReplicaActor()
        config = load(path, [f"memory.kind={store}", f"threads_per_replica={torch.get_num_threads()}"])
        actor.load("r0", config, str(tmp_path / "snapshots"))
        reply = actor.handshake(actor.make_trainable_file())
        actor.join(reply.header, bytes(32), {})
        assert reply.swept == (swept if store == "streamed" else ())
        of_store = []
        for kind in swept:
            items = [Item(kind, 0, part) for part in (0, 1 if kind is Kind.PASS else reply.eval_batches - 1)]
            replies = wire.decode_replies("r0", items, actor.work(wire.encode_request(items[0], further=items[1:])))
            payloads = [reply.payload for reply in replies]
            of_store += payloads if kind is Kind.EVAL else [(one.slopes, one.scale, one.loss) for one in payloads]
        results.append(of_store)
    assert results[0] == results[1]


def test_a_sweep_on_the_wire():
    items = [Item(Kind.EVAL, 7, part) for part in (3, 0, 70_000)]
    request = wire.encode_request(items[0], b"commits", Extent(4, 9), items[1:])
    assert wire.items_of(request) == items and wire.extent_of(request) == Extent(4, 9)
    assert wire.decode_request(request) == (items[0], b"commits")
    replies = [Reply("r0", item, Evaluation(item.part, 1.0, 2, 1, 0.0)) for item in items]
    data = wire.encode_replies(replies)
    assert wire.decode_replies("r0", items, data) == replies
    failed = Failed("r0", items[0], "it broke")
    assert wire.decode_replies("r0", items, wire.encode_reply(failed)) == [failed]
    for malformed in [data + b"x", *(data[:end] for end in range(len(data)))]:
        with pytest.raises(RunError):
            wire.decode_replies("r0", items, malformed)
