"""What the log says while replicas are missing."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from actors.cluster.autoscaler import seconds_to_wait
from actors.cluster.pool import ReplicaPool
from actors.cluster.ray_transport import RayTransport
from actors.membership.roster import Membership, Placement, ReplicaPhase
from tests.support.journal import CONFIG, journal_of


def test_the_log_says_soon_and_regularly_that_replicas_are_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = journal_of(tmp_path)
    provisioning = RayTransport(ReplicaPool(), journal)
    logged = {}
    for second in range(2000):
        active = 1 if second < 780 else 2 if second < 900 else 3
        replicas = {f"r{number}": Placement("a", ReplicaPhase.ACTIVE, 0.0, 0.0) for number in range(active)}
        monkeypatch.setattr("time.monotonic", lambda second=second: float(second))
        provisioning.report_missing(CONFIG, Membership(3, replicas))
        for line in journal.folder.log.read_text().splitlines()[len(logged) :]:
            logged[second] = line
    assert list(logged) == [10, 310, 610, 790, 900]
    assert all(fact in logged[610] for fact in ("1 of 3", "2 waiting", f"{CONFIG.threads_per_replica} CPU"))
    assert "2 of 3" in logged[790] and "3 of 3" in logged[900]


@pytest.mark.parametrize(("limit", "sizes"), [("", [8, 4, 2]), ("10", [8, 8, 8]), ("5", [3, 3, 3])])
def test_a_request_is_halved_only_if_the_clusters_limit_is_unknown(limit, sizes, monkeypatch):
    monkeypatch.setenv("ZORAY_MAX_REPLICAS", limit)
    monkeypatch.setattr("actors.cluster.ray_transport.time", Mock(monotonic=iter([0, 0, 30, 60]).__next__))
    transport = RayTransport(ReplicaPool(), Mock())
    monkeypatch.setattr(transport, "_ask", ask := Mock())
    monkeypatch.setattr("actors.cluster.ray_transport.places_taken", lambda *_: {"": 2})
    replicas = {name: Placement("a", ReplicaPhase.ACTIVE, 0.0, 0.0) for name in ("r0", "r1")}
    for _ in sizes:
        transport.request(CONFIG, Membership(10, replicas))
    assert [len(call.args[1]) for call in ask.call_args_list] == sizes


@pytest.mark.parametrize(("minutes", "seconds"), [("", 1800), ("90", 5400), ("0", float("inf"))])
def test_a_start_waits_for_a_machine_as_long_as_it_is_told(minutes, seconds, monkeypatch):
    monkeypatch.setenv("ZORAY_WAIT_MINUTES", minutes)
    assert seconds_to_wait(1800) == seconds
