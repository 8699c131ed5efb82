"""Guests on machines that reach only the store, with the commands as a user types them."""

import asyncio
import re
import signal
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import s3fs

from benchmarks.elasticity.guests import SLEEPING_LOSS
from launch.control import Run
from launch.results.copy import copy
from tests.support.bucket import seaweed
from tests.support.bucket.machine import Machine, is_allowed
from tests.support.commands import ZORAY
from tests.support.run_builder import write_config
from tests.support.visit import LLAMA_8B, LLAMA_70B, Visit, carry_large_adapter, follow_a_cut
from zoray.errors import RunError
from zoray.ledger.commits import make_commit
from zoray.ledger.store import bucket_lock, lock, mail
from zoray.ledger.store.base import StorageError
from zoray.ledger.store.mail import BucketMailboxes, MailDenied
from zoray.run.folder import RunFolder
from zoray.system import files
from zoray.system.deleting import Proof

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def restricted_user(seaweed_port):
    seaweed.add_guest(seaweed_port)


@pytest.mark.release
def test_the_policy_of_the_manual_lets_a_guest_write_only_its_own_outbox(proxy, monkeypatch):
    BucketMailboxes(seaweed.GUESTS_RUN).write("orders/test", b"read")
    for name, value in seaweed.environment(proxy.server_port, "desk").items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    boxes = BucketMailboxes(seaweed.GUESTS_RUN)
    boxes.write("guests/desk/one", b"mine")
    assert boxes.read("orders/test", 10) == b"read" and boxes.read("orders/none", 10) is None
    for name in ("orders/current", "config.yaml", "ledger/header", "guests/cloud/one", "guests/desk2/one"):
        with pytest.raises(MailDenied):
            boxes.write(name, b"forged")
    boxes.remove(["guests/desk/one"])
    assert boxes.read("guests/desk/one", 10) is None
    monkeypatch.undo()
    s3fs.S3FileSystem.clear_instance_cache()
    BucketMailboxes(seaweed.GUESTS_RUN).remove(["orders/test"])


@pytest.mark.release
def test_looking_for_guests_and_following_the_ledger_take_one_request_each(runs, proxy):
    store = RunFolder(f"{runs}/tiny").store
    boxes = store.mailboxes()
    with store.create_ledger({}) as writer, RunFolder(store.address).store.open_ledger(quick=True) as reader:
        writer.append(make_commit(0, 0.5, 1.0, 1.0, b"\1", writer.head))
        proxy.requests.clear()
        assert boxes.outboxes() == {} and reader.follows(1, writer.head) and reader.records(0, 1)
        assert len(proxy.requests) == 2
        writer.cut(0)
        writer.append(make_commit(0, 0.5, 1.0, 2.0, b"\1", writer.head))
        assert not reader.follows(1, writer.head)
    boxes.write("guests/desk/empty", b"")
    boxes.write("guests/desk/large", bytes(100))
    assert [boxes.read(f"guests/{name}", 10) for name in boxes.outboxes()] == [b"", bytes(11)]


def test_the_policy_of_the_manual_lets_a_guest_read_only_the_run_and_its_uploads(proxy, monkeypatch, tmp_path):
    runs = seaweed.GUESTS_RUN.removesuffix("/first")
    lead = RunFolder(seaweed.GUESTS_RUN).store
    upload = f"{runs}/.inputs/0123/code"
    snapshots = f"{seaweed.GUESTS_RUN}/snapshots"
    for folder in (upload, f"{snapshots}/step-1", f"{runs}/second"):
        with files.new_files(folder) as staging:
            (staging / "file").write_text("content")
    lead.write("config.yaml", b"{}")
    lead.write_state({"state": "running"})
    with lead.create_ledger({}) as writer:
        writer.append(make_commit(0, 0.5, 1.0, 1.0, b"\1", writer.head))
    try:
        with monkeypatch.context() as patch:
            for name, value in seaweed.environment(proxy.server_port, "desk").items():
                patch.setenv(name, value)
            patch.setenv("ZORAY_CACHE", str(tmp_path))
            s3fs.S3FileSystem.clear_instance_cache()
            guest = RunFolder(seaweed.GUESTS_RUN).store
            assert guest.exists() and guest.has("config.yaml") and not guest.has("core.safetensors")
            assert guest.read_state() == {"state": "running"} and guest.owner() is None
            with guest.open_ledger() as ledger:
                assert ledger.head == writer.head
            assert files.list_names(snapshots) == ["step-1"] and files.list_names(f"{snapshots}/none") == []
            with files.local_folder(f"{snapshots}/step-1") as snapshot:
                copies = [snapshot / "file", Path(files.local_copy(upload), "file"), files.local_copy(f"{upload}/file")]
                assert [Path(copy).read_text() for copy in copies] == ["content"] * 3
            for folder in (f"s3://{seaweed.BUCKET}/other", runs, f"{runs}/second"):
                with pytest.raises(StorageError, match="denied"):
                    RunFolder(folder).store.names()
    finally:
        s3fs.S3FileSystem.clear_instance_cache()
        lead.objects.remove(list(lead.objects.sizes()), Proof(lead.address))


@pytest.mark.release
@pytest.mark.parametrize(
    ("weights", "shards", "passes"),
    [
        pytest.param(64 * LLAMA_8B, 1, 1, id="8B at r=64"),
        pytest.param(16 * LLAMA_70B, 8, 8, marks=pytest.mark.release, id="70B at r=16"),
        pytest.param(64 * LLAMA_70B, 1, 1, marks=pytest.mark.release, id="one pass of 70B at r=64"),
    ],
)
def test_with_the_policy_of_the_manual_a_guest_carries_large_adapters(proxy, monkeypatch, weights, shards, passes):
    lead = RunFolder(seaweed.GUESTS_RUN).store
    connect = mail.connect
    try:
        with lead.create_ledger({}) as ledger:
            own = connect(lead.address)
            with monkeypatch.context() as patch:
                for name, value in seaweed.environment(proxy.server_port, "desk").items():
                    patch.setenv(name, value)
                s3fs.S3FileSystem.clear_instance_cache()
                guest = RunFolder(seaweed.GUESTS_RUN).store
                boxes = guest.mailboxes()
                boxes.outboxes()  # makes its connection
            monkeypatch.setattr(guest, "mailboxes", lambda: boxes)
            monkeypatch.setattr(mail, "connect", lambda address: own)
            asyncio.run(carry_large_adapter(Visit(lead, weights, shards, guest_store=guest), ledger, passes))
        assert sum(line.startswith("PUT") and "/replies/" in line for line in proxy.requests) == passes
        with pytest.raises(MailDenied):
            boxes.write("orders/current", b"")
    finally:
        s3fs.S3FileSystem.clear_instance_cache()
        lead.objects.remove(list(lead.objects.sizes()), Proof(lead.address))


def test_neither_short_pages_nor_the_objects_of_one_guest_hide_another(runs, proxy, monkeypatch):
    boxes = BucketMailboxes(f"{runs}/tiny")
    others = {"a/one", "desk/one", "desk/two", "desk-2/one"}
    for key in (*others, *(f"aaa/junk{number}" for number in range(8))):
        boxes.write(f"guests/{key}", b"x")

    def shorten(request):
        return replace(request, path=re.sub(r"max-keys=\d+", "max-keys=2", request.path)).signed_again().forward()

    proxy.rule = shorten
    assert len(boxes.outboxes()) == 12
    monkeypatch.setattr(mail, "_PAGE", 4)
    monkeypatch.setattr(mail, "MAX_SESSIONS", 3)
    listed = boxes.outboxes()
    assert others < listed.keys() and len(listed) == len(others) + 4 and all(listed.values())


@pytest.mark.every(2)
@pytest.mark.parametrize("ahead", [0.0, 3600.0])
def test_a_guest_takes_a_silent_lock_sooner_than_others_whatever_the_leads_clock(runs, monkeypatch, ahead):
    lead, guest, other = (RunFolder(f"{runs}/tiny").store for _ in range(3))
    guest.shorten_lapse(20.0)
    monkeypatch.setattr(bucket_lock, "is_local", lambda owner: False)
    waited = 0.0
    clock = SimpleNamespace(time=lambda: lead.manifests.stored.written - ahead + waited, monotonic=lambda: waited)
    monkeypatch.setattr(lock, "time", clock)
    with lead.lock().acquire():
        assert guest.owner() is not None
        waited = 25.0
        with pytest.raises(RunError):
            other.lock().acquire()
        assert guest.owner() is None
        guest.lock().acquire().release()


@pytest.mark.release
@pytest.mark.timeout(900)
def test_a_run_outlives_its_lead_and_writes_the_ledger_of_one_replica(seaweed_port, tmp_path):
    if not is_allowed():
        pytest.skip("network namespaces are not allowed here")
    address = seaweed.GUESTS_RUN
    (tmp_path / "sleeping.py").write_text(SLEEPING_LOSS)  # or the run would take the CPU from the machines that start
    path = write_config(
        tmp_path, optimizer="adamw", learning_rate=0.01, loss="sleeping:Sleeping", replicas=1, max_steps=100_000
    )
    train = ["train", "--or-resume", str(path), f"output_dir={address.removesuffix('/first')}", "run_name=first"]

    join = ["join", address, "--trust"]

    def steps():
        with RunFolder(address).store.open_ledger(quick=True) as ledger:
            return ledger.next_step

    def wait_for_steps():
        goal = steps() + 3
        while steps() < goal:
            time.sleep(0.5)

    def machine(name, words, user="test"):
        return Machine(name, words, seaweed_port, tmp_path, user, environment={"PASS_SECONDS": "0.3"})

    with machine("cloud", join) as cloud, machine("desk", [*join, "--no-lead"], "desk") as desk:
        cloud.wait_for("waiting for")
        with machine("first", train) as lead:
            lead.wait_for("joins with the weights", 3)
            lead.signal(signal.SIGTERM)
            assert lead.wait() == 130
        cloud.wait_for("takes over")
        wait_for_steps()
        assert (Run(address).status().lead, cloud.output.count("has loaded the model")) == ("cloud", 1)
        with machine("first", train) as lead:
            lead.wait_for("has loaded the model")
            cloud.kill()
            lead.wait_for("takes over")
            wait_for_steps()
            Run(address).stop()
            assert (lead.wait(), desk.wait()) == (0, 0), lead.output + desk.output
    assert desk.output.count("has loaded the model") == 1
    assert all("/guests/desk/" in line for line in desk.proxy.requests if line.startswith("PUT"))
    copy(address, str(tmp_path / "runs" / "joined"), "runs")
    # The long run has a delay by default, and so short a run would have none.
    subprocess.run([*ZORAY, "train", path, f"max_steps={steps()}", "delay=1"], check=True)
    alone, joined = ((tmp_path / "runs" / name / "ledger" / "commits.bin").read_bytes() for name in ("tiny", "joined"))
    assert alone == joined


def test_a_commit_that_was_read_ahead_and_then_cut_reaches_no_replica(runs, monkeypatch):
    monkeypatch.setattr("actors.transport.mail.HEARTBEAT", 0.1)
    lead, guest = (RunFolder(f"{runs}/tiny").store for _ in range(2))
    with lead.create_ledger({}) as ledger:
        asyncio.run(follow_a_cut(Visit(lead, 2 << 20, delay=1, guest_store=guest), ledger))
