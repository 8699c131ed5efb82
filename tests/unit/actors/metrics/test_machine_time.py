"""Where the time of a run's machines goes, on a clock that the tests set."""

import json
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from actors.membership.rebalancing import SILENCE_TIMEOUT
from actors.membership.roster import Membership, NodeView, Placement, ReplicaPhase
from actors.metrics.machine_time import MachineTime, latest_totals, machine_time_facts, seconds_in
from actors.protocol.member import Member
from actors.protocol.messages import Finish, Item
from tests.support.journal import journal_of, record
from zoray.step.records import Kind

FIRST = Item(Kind.PASS, 0, 0)
SECOND = Item(Kind.PASS, 0, 1)


def cluster(*replicas, target=None, free="", **more):
    """Return active replicas r0, r1, ..., each given by a letter for the machine of each of its processes."""
    places = [Placement(nodes[0], ReplicaPhase.ACTIVE, 0.0, 0.0, tuple(nodes[1:])) for nodes in replicas]
    views = tuple(NodeView(node, room=int(node in free)) for node in sorted(set("".join(replicas) + free)))
    named = {f"r{number}": place for number, place in enumerate(places)}
    return Membership(target or len(replicas), named, nodes=views, seen=1.0, **more)


def running(**items):
    return SimpleNamespace(step=0, members={name: Member(0, (item,)) for name, item in items.items()})


def step(number=0):
    """Return the record of two passes of 3 seconds."""
    return record(number, probe_seconds=6.0, apply_seconds=0.0, passes={"": 2})


def used(seconds):
    return {use: part for use, part in seconds.items() if part}


@pytest.fixture
def account():
    account = MachineTime()
    account.begin({}, since=0.0)
    return account


@pytest.mark.parametrize(("members", "machines"), [(cluster("a", "b"), 2), (cluster("a", "a"), 1)])
def test_each_second_of_a_machine_has_one_use(account, members, machines):
    account.sample(Membership(2), None, 4.0)  # nobody has looked at the cluster yet
    account.sample(members, None, 10.0)
    account.sample(members, running(r0=Item(Kind.EVAL, 0)), 12.0)
    account.sample(members, running(r0=FIRST, r1=SECOND), 16.0)
    account.committed(step())
    of_one = {"starting": 10, "evaluating": 1, "passes": 3, "waiting": 2}
    assert used(account.seconds) == {use: machines * seconds for use, seconds in of_one.items()}


@pytest.mark.parametrize(("target", "waiting"), [(1, 5), (2, 10), (9, 15)])
def test_a_free_machine_counts_only_if_the_run_wants_it(account, target, waiting):
    account.sample(cluster("a", target=target, free="bc"), running(), 5.0)
    assert used(account.seconds) == {"waiting": waiting}


@pytest.mark.parametrize("returns", [False, True])
def test_a_silent_machine_counts_until_its_last_sign_of_life_unless_it_returns(account, returns):
    noticed = 1.0 + SILENCE_TIMEOUT
    account.sample(cluster("a", "b"), running(r0=FIRST, r1=SECOND), noticed)
    silent = cluster("a", "b", silent={"b": noticed})
    account.sample(silent, running(r0=FIRST), 3.0)
    account.sample(silent, running(r0=SECOND), 6.0)
    account.sample(cluster("a", "b") if returns else cluster("a"), running(), 6.0)
    account.committed(step())
    assert used(account.seconds) == {"passes": 6, "repeated": 1} | ({"waiting": 5} if returns else {})


def test_the_account_outlives_rollbacks_takeovers_and_jobs_but_counts_no_pause(tmp_path, monkeypatch):
    now = 1000.0
    for module in ("journal", "timeline"):
        clock = SimpleNamespace(time=lambda: now, monotonic=lambda: now)
        monkeypatch.setattr(f"actors.metrics.{module}.time", clock)

    def coordinator(first_step, pause, takeover=False):
        """Take the lock after a pause, start for 10 seconds, and commit a step in 3."""
        nonlocal now
        claim = json.dumps({"since": datetime.fromtimestamp(now + pause, UTC).isoformat()})
        now += pause + 10
        journal = journal_of(tmp_path)
        if takeover:
            journal.carry_on_counting()
        journal.begin_timeline(SimpleNamespace(claim=claim, is_takeover=takeover, guest="", holds=lambda: True), [])
        journal.machine_time.sample(cluster("a", "b"), None, now)
        journal.begin(first_step, "", 1.0)
        now += 3
        journal.machine_time.sample(cluster("a", "b"), running(r0=FIRST, r1=SECOND), now)
        journal.report(step(first_step))
        return journal

    assert used(coordinator(0, pause=0).progress.machine_seconds) == {"starting": 20, "passes": 6}
    successor = coordinator(1, pause=5, takeover=True)
    assert used(seconds_in(successor.folder.last("steps"))) == {"starting": 50, "passes": 12}
    successor.rewind(1)
    successor.finish(Finish("stopped", 1, ""))
    folder = coordinator(1, pause=9000).folder
    stored = seconds_in(latest_totals(folder, folder.last("steps")))
    assert used(stored) == {"starting": 70, "passes": 12, "repeated": 6}
    ((_, text),) = machine_time_facts(stored)
    assert "0.0244 machine-hours" in text and "14% passes" in text
