"""Records survive as bytes, other bytes are refused, and a fleet needs nothing of a transport but its interface."""

import asyncio
import json
import math
import pickle
import random
import struct
from types import SimpleNamespace

import numpy as np
import pytest

from actors.cluster.server import ReplicaServer, Superseded
from actors.fleet.dispatch import Dispatch
from actors.fleet.fleet import Fleet
from actors.fleet.reports import record_report
from actors.protocol.messages import Item, ReplicasStarting, Reply
from actors.protocol.wire import decode_reply, encode_reply, encode_request
from actors.replica.joined import JoinedReplica
from actors.replica.redaction import Redaction
from actors.replica.transfer_meter import TransferMeter
from actors.storage.routes import SnapshotRoutes
from actors.transport import mail
from actors.transport import records as r
from actors.transport.base import explained
from actors.transport.link import Stage
from launch.terminal.console import size
from launch.terminal.view import exchanged
from tests.support.journal import CONFIG, journal_of
from tests.support.without_ray import InProcess, ThreadLink
from zoray.errors import DataError, EngineEnded, ModelError, ResourceError
from zoray.ledger.evaluation import CompletionReport
from zoray.run.identity import Identity
from zoray.schema import RunConfig
from zoray.step.records import EncodedGradient, Kind, PassResult, Step

TERM = SimpleNamespace(job="job", epoch=1, guest="", supervised=False, check=lambda: None, holds=lambda: True)
ODD_TEXT = 'é \ud83d \0 "'
HEADER = {
    "labels": {"id2label": {2: "b", 10: "a"}},
    "sketches": [[2, 3, 1.0]],
    "of a user": {"$bytes": 1, "seed": 2**70, "rate": 0.1 + 0.2},
}
WORDS = {"kind": "classification", "prompt": "{text} is", "label_words": {0: "bad", 1: "good"}}
AT_SITE = RunConfig.model_validate(
    {"model": "m", "task": WORDS, "sites": {"a": {"train": "a.csv"}}, "optimizer": "adamw", "max_steps": 2}
).at_site("a")
IDENTITY = Identity("1", "code", "config", "base", "layout", "data", {"by_row": True, "reasons": []})
EXCHANGES = [
    (r.Claim("tenant", 2), 7),
    (r.ListGpus(), ["0"]),
    (r.NameGpus(), ["GPU-8f3a1c2e"]),
    (r.ListExamples(3, 1, None), [4, 17]),
    (r.ShareGpus(["0", "1"]), None),
    (r.ChooseDtype(CONFIG), "float32"),
    (r.FindMissingFiles([ODD_TEXT]), [ODD_TEXT]),
    (r.KeepCode({"a/b.py": b"\xff"}), "/cache/code"),
    (mail.AskDtype(), "float32"),
    (mail.AwaitLoad("bfloat16"), None),
    (r.OpenRendezvous(), "127.0.0.1:1"),
    (r.Load("r0@a", AT_SITE, "snapshots", 1, None, ""), None),
    (r.MakeTrainableFile(), bytes(range(256))),
    (r.Identify(b"", True), r.HandshakeReply(IDENTITY, HEADER, 9, 3, 1, 2.5, (ODD_TEXT,), "host", (1, 2))),
    (r.Join(HEADER, b"\xff" * 32, {4: ("ab", b"\1"), 8: ("cd", b"\2")}), r.JoinReply(4, ())),
    (r.GoBack({2: ("ab", bytes(32))}, "floor"), True),
    (r.GetPosition(), r.Position(4, bytes(32))),
    (r.CatchUp(b"R" * 1000), 6),
    (r.GetReport(), r.ProcessReport({"peak": 1}, CompletionReport(best=(math.inf, ODD_TEXT)), ("warning",))),
    (r.GetReport(), r.ProcessReport({}, None, (), r.Transfers("pipeline", 1, 3, 2, can_be_cut=True))),
    (r.End(), None),
]


def test_all_requests_are_tested_and_name_a_method():
    assert {type(request) for request, _ in EXCHANGES} == set(r.Request.__subclasses__())
    assert all(hasattr(ReplicaServer, request.method) for request, _ in EXCHANGES)


@pytest.mark.parametrize(("sent", "result"), EXCHANGES, ids=[type(request).__name__ for request, _ in EXCHANGES])
def test_a_request_and_its_reply_arrive_as_they_were(sent, result):
    """Unlike `==`, `repr` tells 2 from 2.0, and takes NaN for NaN."""
    assert repr(r.read_request(r.write_request(sent))) == repr(sent)
    assert repr(r.read_reply(sent, r.write_reply(result))) == repr(result)


def test_blobs_are_not_inflated_and_work_is_no_record():
    assert len(r.write_request(r.CatchUp(bytes(10_000)))) < 10_100
    assert not any(r.is_record(encode_request(Item(kind, 0))) for kind in Kind)


@pytest.mark.parametrize(
    ("figures", "more_bytes"),
    [
        ({"gradient_rms": 0.5}, 0),
        ({"spread": 0.0}, 0),
        ({"gradient_rms": math.nan, "spread": 2.0}, 0),
        ({"epsilon": 3.0}, 7),
    ],
)
def test_the_figures_of_a_backward_pass_arrive_and_take_no_room_of_their_own(figures, more_bytes):
    item = Item(Kind.PASS, 0)
    result = PassResult((), 0.0, 2.0, sketches=EncodedGradient(4, b"ab", b"cde"), **figures)
    data = encode_reply(Reply("r0", item, result))
    received = decode_reply("r0", item, data).payload
    assert (repr(received), received.sketches) == (repr(result), result.sketches)
    assert len(data) == 33 + 5 + more_bytes


def test_a_users_report_may_have_numpys_numbers():
    data = r.write_reply(r.ProcessReport({}, CompletionReport(np.int64(4), spread=np.float32(0.5)), ()))
    assert r.read_reply(r.GetReport(), data).completions == CompletionReport(4, spread=0.5)


@pytest.mark.parametrize("kind", [DataError, EngineEnded, Superseded])
def test_an_error_keeps_its_class_place_and_advice(kind):
    error = kind("It is wrong.", where="task.train", advice="fix it")
    with pytest.raises(kind) as raised:
        r.read_reply(r.End(), r.write_error(error))
    assert type(raised.value) is kind and str(raised.value) == str(error)


def test_an_error_of_an_unknown_class_has_the_nearest_known_one():
    data = r.write_error(type("Here", (ModelError,), {})("It is wrong.")).replace(b"Here", b"Away")
    assert type(r.read_error(data)) is ModelError


def test_the_traceback_of_an_unexpected_error_reaches_the_coordinators_log(caplog):
    def rotate():
        raise KeyError("rotary")

    with pytest.raises(KeyError) as raised:
        rotate()
    error = explained(r.read_error(r.write_error(raised.value)), "replica r0")
    assert error.what == "replica r0 failed: KeyError('rotary')." and "in rotate" in caplog.text


def record(value, blobs=b""):
    text = json.dumps(value).encode()
    return b"R" + struct.pack("<I", len(text)) + text + blobs


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        (b"", "cut short"),
        (pickle.dumps(r.End()), "no record"),
        (r.write_request(r.CatchUp(b"1234"))[:-1], "cut short"),
        (r.write_request(r.End()) * 2, "more than one"),
        (r.write_reply(None), "another record"),
        (record(["CatchUp", {"commits": {"$bytes": -1}}]), "cut short"),
        (record(["Claim", {"tenant": "a", "epoch": "first"}]), "epoch"),
        (record(["ChooseDtype", {"config": {**CONFIG.model_dump(), "max_steps": 0}}]), "config.max_steps"),
        (b"R" + struct.pack("<I", 10**5) + b"[" * 10**5, "while decoding a JSON array"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_bytes_are_refused_with_the_reason(data, fault):
    with pytest.raises(r.MalformedRecord, match=f"{len(data)} bytes are not a valid request.*{fault}") as raised:
        r.read_request(data)
    assert "same version" in raised.value.advice


def test_no_damage_to_a_reply_raises_another_error():
    rng = random.Random(0)
    for request, result in EXCHANGES * 50:
        data = bytearray(r.write_reply(result))
        start = rng.randrange(len(data))
        data[start : start + rng.choice([0, 1, 4])] = rng.choice([b"", b"1", b"[", b'"', b"\xff"])
        try:
            r.read_reply(request, bytes(data))
        except r.MalformedRecord as error:
            assert type(request).__name__ in error.what


@pytest.fixture
def link():
    link = ThreadLink("r0", ("here",), CONFIG, TERM)
    link.start()
    yield link
    link.end(healthy=True)


def test_progress_renews_the_timeout_and_shows_in_the_activity(link, monkeypatch):
    monkeypatch.setattr("actors.transport.link._PROGRESS_INTERVAL", 0)
    clock = [0.0]
    said = []

    async def notes():
        clock[0] += 60
        return [f"{len(said)} rows"] if len(said) < 5 else []

    async def load():
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: clock[0])
        await link.reach(Stage.LOADING, asyncio.Event().wait(), 200, said.append)

    monkeypatch.setattr(link, "take_progress_notes", notes)
    with pytest.raises(ResourceError, match="hangs"):
        asyncio.run(load())
    assert clock[0] >= 500 and link.activity == said[-1] == "4 rows"


def test_a_replica_obeys_the_newest_coordinator_until_that_ends_it(link):
    def ask(epoch, request):
        return r.read_reply(request, link.server.serve(epoch, r.write_request(request)))

    ask(2, r.Claim("a", 2))
    assert ask(2, r.FindMissingFiles(["/no/file"])) == ["/no/file"]
    for request in (r.Claim("a", 1), r.End()):
        with pytest.raises(Superseded):
            ask(1, request)
    with pytest.raises(Superseded):
        asyncio.run(link.work("r0", [(Item(Kind.PASS, 0), encode_request(Item(Kind.PASS, 0)))]))
    ask(2, r.End())
    assert ask(1, r.FindMissingFiles([])) == []


@pytest.mark.parametrize(
    "report",
    [None, (), ({"peak": "much"}, None, ()), ({}, "text", ()), ({}, None, [3]), ({}, CompletionReport(-1), ())],
)
def test_a_malformed_report_ends_its_replica(report, link, tmp_path, monkeypatch):
    fleet = Fleet(CONFIG, TERM, journal_of(tmp_path), asyncio.Queue(), InProcess(), SnapshotRoutes())
    ended = []
    monkeypatch.setattr(fleet, "end", lambda name, reason, fault: ended.append((name, fault)))
    monkeypatch.setattr(link.server, "report", lambda: report)
    asyncio.run(fleet.collect_report(link))
    assert ended == [("r0", True)]


def test_gathered_bytes_count_once_and_not_as_memory(link, tmp_path):
    store = SimpleNamespace(gathered_bytes=0, has_results=True)
    joined = link.server._built[JoinedReplica] = JoinedReplica.__new__(JoinedReplica)
    vars(joined).update(config=CONFIG, replica=SimpleNamespace(memory=store), _redaction=Redaction())
    vars(joined).update(task=SimpleNamespace(objective=SimpleNamespace(report=lambda: None)), _meter=TransferMeter())
    journal = journal_of(tmp_path)
    for total in (0, 3 << 30, 3 << 30, 5 << 30):
        store.gathered_bytes = total
        asyncio.run(record_report(link, journal))
        assert journal.progress.gathered == total
        assert journal.exporter.registry.get_sample_value("zoray_gathered_bytes_total", {"run": "r"}) == total
    assert journal.exporter._memory_sizes["r0"].keys() == {"resident", "peak"}
    assert size(5 << 30) in exchanged(journal.progress)


@pytest.mark.slow
def test_replicas_join_and_train_without_ray(tmp_path):
    import torch

    from tests.support.local_run import LocalRun
    from tests.support.run_builder import write_config
    from zoray.ledger.log import Ledger
    from zoray.run_file.load import load

    keys = {"optimizer": "adamw", "max_steps": 4, "replicas": 1, "threads_per_replica": torch.get_num_threads()}
    config = load(write_config(tmp_path, **keys))
    local = LocalRun(config)
    committer = local.committer
    journal = journal_of(tmp_path)

    async def train(fleet, events):
        async def next_event():
            while isinstance(event := await events.get(), ReplicasStarting):
                pass
            return event

        async def run(name, item, commits):
            Dispatch(fleet).assign(name, (item,), commits)
            return (await next_event()).payload

        with Ledger.create(journal.folder.ledger, (await fleet.start()).header) as ledger:
            fleet.admit(ledger)
            first = await next_event()
            state = ()
            for step, expected in enumerate(local.updates(ledger.genesis)):
                items = [Item(Kind.PASS, step, part) for part in range(len(committer.passes))]
                results = [await run(first.replica, item, ledger.records(0, step)) for item in items]
                keys = {"learning_rate": config.rate_at(step), "previous": ledger.head, "state": state}
                commit = committer.commit(Step(step, weight_decay=config.weight_decay, **keys), results).commit
                assert commit.hash == expected.commit.hash
                ledger.append(commit)
                state = commit.method_state
            fleet.scale(2)
            second = await next_event()
            assert (first.step, second.step) == (0, 4)
            return (await run(second.replica, Item(Kind.DIGEST, 4), b"")).digest

    async def main():
        events = asyncio.Queue()
        fleet = Fleet(config, TERM, journal, events, InProcess(), SnapshotRoutes())
        try:
            return await train(fleet, events)
        finally:
            await fleet.close()
            journal.close()

    assert asyncio.run(main()) == local.replica.digest()
