"""Guests of a run in a shared folder. Their hosts run in threads here, and their replicas on the tests' Ray."""

import asyncio
import json
import math
import random
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace

import pytest
from prometheus_client import generate_latest

from actors.guests.host import TurnedAway
from actors.guests.replicas import OwnReplicas, _Commits
from actors.protocol.wire import encode_reply
from actors.transport import mail, records
from launch.control import Run
from launch.joining.site_file import Site
from tests.support.guests import guest, without_own_replica
from tests.support.ray_recipes import ADAMW, LONG
from tests.support.ray_runs import after, assert_same_result, until
from zoray.ledger.store.mail import FolderMailboxes
from zoray.privacy.key import make_key
from zoray.run.folder import RunFolder, StorageError

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_guests_come_and_go_show_by_name_and_change_no_bit(inputs, launch, pool, undisturbed, monkeypatch):
    seen = {}
    outages = [StorageError("The store is down.")]
    read = _Commits.read

    def read_after_outage(commits, start, *more):
        if start > 5 and outages:
            raise outages.pop()
        return read(commits, start, *more)

    monkeypatch.setattr(_Commits, "read", read_after_outage)
    with ExitStack() as guests:

        async def first_comes(coordinator):
            seen["desk"] = guests.enter_context(guest(coordinator.folder, pool, "desk"))
            await without_own_replica(coordinator)

        async def second_comes(coordinator):
            guests.enter_context(guest(coordinator.folder, pool, "cloud", may_lead=False))
            await until(lambda: coordinator.status().count("active") == 2)
            # As from another machine, where this coordinator's port cannot be reached.
            coordinator.folder.write_state({**coordinator.folder.read_state(), "host": "elsewhere"})
            seen["status"] = await asyncio.to_thread(Run(coordinator.folder.address).status)

        actions = {3: first_comes, 10: second_comes, 15: lambda _: seen["desk"].leave("it was asked to")}
        ran = launch(inputs.config(replicas=1, save_steps=4, **LONG), at=after(actions))
    assert_same_result(ran, undisturbed)
    assert seen["status"].guests == {"desk": 1, "cloud": 1} and seen["desk"].status.progress.step >= 10
    assert ran.logged("guest desk leaves") and not outages and not ran.logged("is lost", "The store is down")
    assert ran.snapshots_loaded and not (ran.folder.snapshots / "step-24").exists()
    metrics = generate_latest(ran.coordinator.exporter.registry).decode()
    assert 'zoray_guest_passes_total{guest="desk"' in metrics and 'zoray_guest_passes_total{guest="cloud"' in metrics


@pytest.mark.release
def test_with_a_delay_two_guests_and_two_leads_write_the_ledger_of_one_replica(inputs, launch, pool, monkeypatch):
    config = inputs.config(**ADAMW | {"replicas": 1, "delay": 1, "max_steps": 24, "eval_steps": 8, "save_steps": 6})
    alone = launch(config)
    monkeypatch.setattr(mail, "MAX_INLINE", 0)
    carry_out = OwnReplicas.carry_out
    seen = Counter()

    async def counting(replicas, order, *arguments):
        seen["queued orders"] += any(replica.turn.locked() for replica in replicas._replicas.values())
        seen["stored replies"] += any(map(mail.stored_reply, boxes.outboxes()))
        return await carry_out(replicas, order, *arguments)

    monkeypatch.setattr(OwnReplicas, "carry_out", counting)
    folder = RunFolder.create(config, "delay")
    boxes = folder.store.mailboxes()
    monkeypatch.setattr(RunFolder, "create", lambda *_: folder)

    async def both_work(coordinator):
        await until(lambda: coordinator.status().count("active") == 3)
        await without_own_replica(coordinator)

    with guest(folder, pool, "desk") as desk, guest(folder, pool, "cloud"):
        first = launch(config, at=after({1: both_work, 11: lambda coordinator: coordinator.stop()}))
        ran = launch(config, folder, at=after({13: both_work, 19: lambda _: desk.leave("it was asked to")}))
    assert first.finish.reason == "stopped" and seen["queued orders"] and seen["stored replies"]
    assert_same_result(ran, alone)
    assert ran.logged("guest desk leaves") and not ran.logged("failed in") and not ran.logged("is released")
    assert not any(map(mail.stored_reply, boxes.outboxes()))


@pytest.mark.release
def test_a_malformed_huge_or_stale_message_removes_its_sender(inputs, launch, undisturbed):
    valid = records.write_reply(mail.Outbox(5, {"r0": 1}))
    huge = records.write_reply(mail.Outbox(6, {"r0": 1}, (mail.Answer(1, (bytes(mail.MAX_OUTBOX),)),)))
    messages = {"malformed": valid[:-3], "huge": huge, "stale": valid.replace(b":5", b":4")}

    async def attack(coordinator):
        boxes = FolderMailboxes(coordinator.folder.path)
        for session in "12":
            boxes.write(f"guests/greedy/{session * 16}", records.write_reply(mail.Outbox(1, {"r0": 600})))
        await until(lambda: "at most 1024 processes" in coordinator.folder.log.read_text())
        for name in boxes.outboxes():
            boxes.write(f"guests/{name}", b"")
        await until(lambda: not coordinator.status().guests)
        for name in messages:
            boxes.write(f"guests/{name}/{'0' * 16}", valid)
        await until(lambda: len(coordinator.status().guests) == 3)
        for name, message in messages.items():
            boxes.write(f"guests/{name}/{'0' * 16}", message)
        await until(lambda: not coordinator.status().guests and not boxes.outboxes())

    ran = launch(inputs.config(replicas=1, **LONG), at=after({2: attack}))
    assert_same_result(ran, undisturbed)
    assert all(ran.logged(f"guest {name} is turned away") for name in messages)


@pytest.mark.release
def test_no_number_in_a_guests_replies_ends_the_lead(inputs, launch, pool, monkeypatch):
    """The figures of passes and reports reach the commit, the tables and the metrics."""
    rng = random.Random(0)
    odd = [0.0, -1.0, 1e-45, 3e38, -3e38]
    carry_out = OwnReplicas.carry_out

    def odd_pass(outcome):
        if not hasattr(outcome.payload, "slopes"):
            return encode_reply(outcome)
        statistics = tuple(rng.choice(odd) for _ in range(rng.choice([0, 1, 8, 9, 30])))
        figures = {"noise": rng.choice([*odd, math.inf, math.nan]), "loss": rng.choice(odd), "epsilon": rng.choice(odd)}
        return encode_reply(replace(outcome, payload=replace(outcome.payload, statistics=statistics, **figures)))

    async def with_odd_report(replicas, *arguments):
        answer = await carry_out(replicas, *arguments)
        if answer is None or not answer.reports:
            return answer
        completions = records.CompletionReport(
            1, 2**62, 0, math.inf, ["\x1b[2J\ud800"], (3e38, "\ud800"), (math.nan, "")
        )
        report = records.ProcessReport({"peak": -1, "mine": 1}, completions, ("\x1b" * 20_000,) * 5)
        return replace(answer, reports=(records.write_reply(report),))

    monkeypatch.setattr("actors.guests.replicas.encode_reply", odd_pass)
    monkeypatch.setattr(OwnReplicas, "carry_out", with_odd_report)
    with ExitStack() as guests:

        async def comes(coordinator):
            guests.enter_context(guest(coordinator.folder, pool, "odd"))
            await without_own_replica(coordinator)

        config = inputs.config(replicas=1, method="mezo", learning_rate=1e-3, max_steps=40)
        ran = launch(config, at=after({1: comes}))
    assert ran.finish.reason == "done", ran.log
    assert "\x1b" not in ran.log and len(ran.log) < 50_000
    assert b"mine" not in generate_latest(ran.coordinator.exporter.registry)
    assert json.dumps(ran.coordinator.status().progress.warnings, ensure_ascii=False).encode()


@pytest.mark.release
def test_private_sites_join_as_guests_and_an_impostor_does_not(inputs, launch, pool, tmp_path):
    sites = {}
    for name, count in (("north", 200), ("south", 300)):
        rows = tmp_path / f"{name}-rows.jsonl"
        rows.write_text("".join(json.dumps({"text": f"{name} {row} fine film"}) + "\n" for row in range(count)))
        key = make_key(str(tmp_path / f"{name}-key"), [name], epsilon=3.0, delta=1e-5)
        sites[name] = Site(name=name, train=[str(rows)], key=key, epsilon=3.0)
    task = {"kind": "causal_lm", "prompt": "the film", "max_length": 16}
    keys = {**ADAMW, "task": task, "sites": dict.fromkeys(sites), "max_steps": 3, "privacy": {"epsilon": 3}}
    config = inputs.config(**keys)
    folder = RunFolder.create(config, "sites")
    own = {"overrides": [f"model={config.model}"], "may_lead": False}
    with ExitStack() as guests, pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunFolder, "create", lambda *_: folder)
        for name, site in sites.items():
            guests.enter_context(guest(folder, pool, name, site=site, **own))
        impostor = guests.enter_context(guest(folder, pool, "west", site=sites["north"], **own))
        ran = launch(config)
    assert ran.finish.reason == "done" and isinstance(impostor.error, TurnedAway), ran.log
    with folder.store.open_ledger() as ledger:
        assert ["privacy" in facts for facts in ledger.header["sites"].values()] == [True, True]
    assert 2.9 < folder.last("steps")["epsilon"] <= 3
    stored = b"".join(path.read_bytes() for path in folder.path.rglob("*") if path.is_file())
    assert not any(text in stored for text in (b"fine film", b"-rows.jsonl", b"north-key"))
