"""The ledger, the lock and the tables in a bucket, under races and failing requests."""

import asyncio
import json
import random
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial

import psutil
import pytest
import s3fs

from actors.metrics.status import Progress
from launch.results.delete import delete
from launch.watching.status import show
from tests.support.bucket import seaweed
from tests.support.bucket.proxy import Request, error
from zoray.errors import LedgerError, RunError, ZorayError
from zoray.ledger.commits import RoundedSlopes, make_commit
from zoray.ledger.log import Ledger
from zoray.ledger.store import manifest, objects
from zoray.ledger.store.ledger import BLOCK
from zoray.ledger.store.lock import JobNotes, this_process
from zoray.run.folder import RunFolder, StorageError
from zoray.schema import RunConfig
from zoray.system import file_clients
from zoray.system.deleting import Proof

pytestmark = pytest.mark.slow


def new_run(runs):
    keys = {"model": "m", "max_steps": 1, "task": {"kind": "causal_lm", "train": "t"}}
    return RunFolder.create(RunConfig.model_validate({**keys, "output_dir": runs, "run_name": "a"}), "")


def elsewhere(folder):
    """The run as another process has it."""
    return RunFolder(folder.address)


def commit_to(ledger, loss=1.0, blocks=0):
    slopes = RoundedSlopes(2, bytes(blocks), bytes(32 * blocks)) if blocks else None
    commit = make_commit(ledger.next_step, 0.5, 1.0, loss, () if blocks else (1, 2), ledger.head, slopes=slopes)
    ledger.append(commit)
    return commit


def stored(folder):
    return list(elsewhere(folder).store.open_ledger().commits())


def race(*calls):
    """Make the calls at once, and return the results of those that are not refused."""
    start = threading.Barrier(len(calls))

    def run(call):
        start.wait()
        with suppress(LedgerError, RunError):
            return call()

    with ThreadPoolExecutor(len(calls)) as threads:
        return [result for result in threads.map(run, calls) if result is not None]


@pytest.mark.release
def test_200_races_of_two_writers_for_a_step_have_one_winner_each(runs):
    with ThreadPoolExecutor(8) as threads:  # the server lets each loser wait for a second
        winners = list(threads.map(race_for_25_steps, [f"{runs}/{number}" for number in range(8)]))
    assert {commit.loss for won in winners for commit in won} == {1.0, 2.0}


def race_for_25_steps(runs):
    folder = new_run(runs)
    ledger = folder.store.create_ledger({})
    won = []
    for _ in range(25):
        # Both believe that the next slot is theirs, which a rival's marker would rule out.
        rival = copy(ledger)
        rival._slots = copy(ledger._slots)
        (winner,) = race(partial(commit_to, ledger, 1.0), partial(commit_to, rival, 2.0))
        ledger = ledger if winner.loss == 1.0 else rival
        won.append(winner)
    assert stored(folder) == won
    return won


@pytest.mark.parametrize("late_write_is_first", [True, False])
def test_a_commit_in_flight_is_kept_or_refused_when_a_successor_begins(runs, proxy, late_write_is_first):
    folder = new_run(runs)
    old = folder.store.create_ledger({})
    acknowledged = [commit_to(old)]

    def commit_before_the_marker(request):
        if request.method == "PUT":
            proxy.rule = Request.forward
            acknowledged.append(commit_to(old))
        return request.forward()

    if late_write_is_first:
        proxy.rule = commit_before_the_marker
    new = elsewhere(folder).store.open_ledger(writable=True)
    acknowledged.append(commit_to(new))
    for late in (lambda: commit_to(old), lambda: old.cut(0)):
        with pytest.raises(LedgerError, match="taken this run over"):
            late()
    assert stored(folder) == acknowledged and len(acknowledged) == 2 + late_write_is_first


def test_one_of_two_clusters_gets_a_run_and_a_replaced_one_writes_nothing(runs):
    (folder,) = race(lambda: new_run(runs), lambda: new_run(runs))
    rivals = {store.lock(): store for store in (elsewhere(folder).store, elsewhere(folder).store)}
    (lock,) = race(*(lock.acquire for lock in rivals))
    old = rivals[lock]
    old.create_ledger({})
    with folder.store.lock().acquire(break_lock=True):
        ledger = folder.store.open_ledger(writable=True)
        old.write_state({"state": "late"})
        for late in (lambda: old.open_ledger(writable=True), lock.next_term, lambda: old.write("a", b""), old.delete):
            with pytest.raises(LedgerError, match="taken this run over"):
                late()
        assert not lock.term.holds()
        lock.release()
        assert [commit_to(ledger)] == stored(folder) and elsewhere(folder).store.owner()
    assert elsewhere(folder).read_state() == {} and elsewhere(folder).store.owner() is None


def test_the_terms_of_a_job_share_notes_without_ray(runs):
    class Notes(JobNotes, dict):
        get, put = dict.get, dict.__setitem__

    with new_run(runs).store.lock() as lock:
        first = lock.supervise(Notes())
        first.write_note("handover", b"replicas")
        second = lock.next_term()
        assert second.holds() and second.is_takeover and second.read_note("handover") == b"replicas"
        with pytest.raises(LedgerError, match="taken this run over"):
            first.write_note("handover", b"late")


def test_a_request_reaches_the_coordinator_once_and_gets_its_status(runs):
    folder = new_run(runs)
    status = partial(Progress, 3, 9)

    async def ask():
        requests = asyncio.Queue()
        folder.store.note_status(status)
        relay = asyncio.create_task(folder.store.relay(status, requests.put_nowait))
        folder.write_state({"state": "running"})
        folder.store.flush()
        assert json.loads(elsewhere(folder).store.ask({"path": "/stop"}, 1.0))["step"] == 3
        folder.write_state({"state": "running"})  # the next write finds the request
        assert (await requests.get())["path"] == "/stop"
        relay.cancel()

    with folder.store.lock():
        asyncio.run(ask())
        folder.store.flush()
        assert elsewhere(folder).store.manifests.current().requests == ()


def test_another_machine_keeps_the_run_until_it_is_silent_or_its_pod_is_replaced(runs, monkeypatch):
    folder = new_run(runs)
    owner = {"host": "far", "pid": 1, "kubernetes_job": "one"}
    folder.store.manifests.update(lambda version: replace(version, owner=owner))
    monkeypatch.setenv("ZORAY_JOB_UID", "another")
    with pytest.raises(RunError, match="may still be written"):
        folder.store.lock().acquire()
    monkeypatch.setenv("ZORAY_JOB_UID", "one")
    assert folder.store.owner() is None
    monkeypatch.delenv("ZORAY_JOB_UID")
    monkeypatch.setattr("zoray.ledger.store.bucket_lock.STALE_AFTER", 0.0)
    folder.store.lock().acquire().release()


@pytest.mark.every(2)
@pytest.mark.parametrize("last_state", ["stopped", "running"], ids=["ended", "killed"])
def test_a_reader_that_finds_a_job_gone_has_its_last_state(runs, proxy, monkeypatch, last_state):
    monkeypatch.setattr(manifest, "READ_INTERVAL", 3600.0)
    folder = new_run(runs)
    reader = elsewhere(folder).store
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as job:
        owner = this_process("a") | {"pid": job.pid, "started": psutil.Process(job.pid).create_time()}
        folder.store.manifests.update(lambda version: replace(version, owner=owner, state={"state": "running"}))
        assert reader.in_progress()
        folder.write_state({"state": last_state})
    assert not reader.in_progress()
    assert reader.read_state() == {"state": last_state}
    proxy.requests.clear()
    assert reader.owner() is None
    assert not proxy.requests


def test_failing_requests_and_paged_listings_lose_and_repeat_nothing(runs, proxy, monkeypatch):
    monkeypatch.setattr(file_clients, "REPLY_TIMEOUT", 1.0)
    monkeypatch.setattr(objects, "COMMAND_TIMEOUT", 120.0)
    monkeypatch.setattr(manifest, "TAIL_SIZE", 50)
    faults = {
        "500": lambda request: error(500, "InternalError"),
        "503": lambda request: error(503, "SlowDown"),
        "409": lambda request: error(409, "ConditionalRequestConflict"),
        "request lost": lambda request: None,
        "reply lost": lambda request: request.forward() and None,
        "500 after success": lambda request: request.forward() and error(500, "InternalError"),
        "later than its repetition": lambda request: time.sleep(1.5) or request.forward(),
    }
    chance = random.Random(0)
    next_write = []

    def rule(request):
        if "list-type" in request.path:
            request = replace(request, path=f"{request.path}&max-keys=5").signed_again()
        if "if-none-match" in request.headers and next_write:
            return next_write.pop()(request)
        return error(500, "InternalError") if chance.random() < 0.1 else request.forward()

    proxy.rule = rule
    folder = new_run(runs)
    commits = []
    with folder.store.lock(), folder.store.create_ledger({}) as ledger:
        for step, fault in enumerate(faults.values()):
            next_write.append(fault)
            commits.append(commit_to(ledger))
            next_write.append(fault)
            folder.append("steps", {"step": step})
            folder.store.flush()
    assert stored(folder) == commits and not next_write
    assert [row["step"] for row in elsewhere(folder).scan("steps")] == list(range(len(faults)))
    assert any("continuation-token" in request for request in proxy.requests)


def test_expired_credentials_are_read_again(runs, proxy, monkeypatch):
    def expire(request):
        if "Credential=renewed/" in request.headers["authorization"]:
            return request.forward()
        for name, value in seaweed.environment(proxy.server_port, "renewed").items():
            monkeypatch.setenv(name, value)
        return error(400, "ExpiredToken")

    folder = new_run(runs)
    with folder.store.lock(), folder.store.create_ledger({}) as ledger:
        proxy.rule = expire
        assert [commit_to(ledger)] == stored(folder)


def test_a_long_outage_is_an_error_and_repair_does_not_take_it_for_damage(runs, proxy, monkeypatch):
    folder = new_run(runs)
    ledger = folder.store.create_ledger({})
    commits = [commit_to(ledger) for _ in range(3)]
    monkeypatch.setattr(objects, "COMMAND_TIMEOUT", 0.0)
    proxy.rule = lambda request: error(503, "SlowDown") if request.path.endswith(("02", "04")) else request.forward()
    for call in (lambda: commit_to(ledger), lambda: folder.store.open_ledger(repair=True)):
        with pytest.raises(StorageError, match="SlowDown"):
            call()
    proxy.rule = Request.forward
    assert stored(folder) == commits


@pytest.mark.parametrize("fault", ["ignores", "rejects", "races"])
def test_a_store_without_working_conditions_is_refused(runs, proxy, fault):
    def rule(request):
        if request.headers.pop("if-none-match", None) is None:
            return request.forward()
        if fault == "rejects":
            return error(501, "NotImplemented")
        if fault == "races":
            if request.path in written:
                return error(412, "PreconditionFailed")
            time.sleep(0.1)
            written.add(request.path)
        return request.signed_again().forward()

    written = set()
    proxy.rule = rule
    with pytest.raises(StorageError, match="conditional writes"):
        new_run(runs)
    assert RunFolder(runs).store.objects.sizes() == {}


def test_a_reader_sees_a_run_and_cannot_take_it(runs, proxy, monkeypatch):
    new_run(runs)
    s3fs.S3FileSystem.clear_instance_cache()
    for name, value in seaweed.environment(proxy.server_port, "reader").items():
        monkeypatch.setenv(name, value)
    folder = RunFolder.find("a", runs)
    with pytest.raises(StorageError, match="denied"):
        folder.store.lock().acquire()
    with pytest.raises(RunError, match="one of: a"):
        RunFolder.find(f"{runs}/b")


@pytest.mark.release
@pytest.mark.parametrize(("blocks", "packs"), [(0, 1), (5000, 0)])
def test_cuts_and_new_writers_give_the_ledger_of_a_folder(runs, proxy, tmp_path, blocks, packs):
    folder = new_run(runs)
    ledger = folder.store.create_ledger({})
    with Ledger.create(tmp_path, {}) as reference:
        for turn in range(BLOCK + 5):
            reference.append(commit_to(ledger, float(turn), blocks))
            if turn in (3, 100, 101):
                reference.cut(reference.next_step - 4)
                ledger.cut(ledger.next_step - 4)
            if turn in (98, 200):
                ledger = folder.store.open_ledger(writable=True, quick=True)
        ledger.close()
        proxy.requests.clear()
        reader = folder.store.open_ledger(quick=True)
        assert reader.records(0, reader.next_step) == reference.records(0, reference.next_step)
    assert len(folder.store.names("ledger/packs")) == packs and (len(proxy.requests) < 25) == bool(packs)


@pytest.mark.every(2)
@pytest.mark.parametrize(("slot", "content", "kept"), [(3, b"damaged", 2), (3, None, 2), (5, b"", 4), (0, None, 0)])
def test_damage_is_named_and_repaired(runs, slot, content, kept):
    folder = new_run(runs)
    ledger = folder.store.create_ledger({})
    commits = [commit_to(ledger) for _ in range(5)]
    name = f"ledger/slots/{0:012d}/{slot:012d}"
    folder.store.objects.remove([name], Proof(folder.address))
    if content is not None:
        folder.store.write(name, content)
    with pytest.raises(LedgerError, match=name):
        stored(folder)
    repaired = folder.store.open_ledger(repair=True)
    assert repaired.warnings and [*commits[:kept], commit_to(repaired)] == stored(folder)


def test_tables_are_those_of_a_folder_and_leave_no_garbage(runs, tmp_path, monkeypatch):
    monkeypatch.setattr(manifest, "TAIL_SIZE", 100)
    monkeypatch.setattr(manifest, "CHUNK_SIZE", 300)
    monkeypatch.setattr(manifest, "KEPT_VERSIONS", 0)
    monkeypatch.setattr(manifest, "KEPT_SECONDS", 0.0)
    folder = new_run(runs)
    local = new_run(str(tmp_path))
    for run in (folder, local):
        for step in [*range(30), *range(13, 31)]:
            run.forget("steps", step - 1)
            run.append("steps", {"step": step, "text": "é"})
    manifests = folder.store.manifests
    for _ in range(2):
        folder.write_state({})
        manifests._sweeper.sweep(manifests.stored)
    for tail in (None, 40, 500):
        assert list(elsewhere(folder).scan("steps", tail)) == list(local.scan("steps", tail))
    assert len(folder.store.names("manifest")) == 2
    assert len(folder.store.names("chunks")) == len(manifests.stored.text("metrics/steps.jsonl").chunks) > 1


def test_the_status_of_a_killed_run_takes_few_requests(runs, proxy, capsys):
    folder = new_run(runs)
    ledger = folder.store.create_ledger({})
    for step in range(30):
        folder.append("steps", {"step": step, "loss": commit_to(ledger).loss})
    proxy.requests.clear()
    show(folder.address, False, "runs")
    assert "killed" in capsys.readouterr().out and len(proxy.requests) <= 20


@pytest.mark.parametrize(
    "name", ["config.yaml", "log.txt", "ledger/header", "manifest/000000000001", "guests/a.csv", f".check-{'0' * 16}"]
)
def test_a_users_object_with_one_of_zorays_names_stays(runs, name):
    folder = RunFolder.at(runs, "a")
    for planted in {name, "config.yaml"} if name.startswith(("ledger", "manifest")) else {name}:
        folder.store.objects.put(planted, b"mine")
    before = folder.store.objects.sizes()
    for verb in (partial(new_run, runs), partial(delete, folder.address, True, "runs"), folder.store.delete):
        with pytest.raises(ZorayError):
            verb()
    assert folder.store.objects.sizes() == before
