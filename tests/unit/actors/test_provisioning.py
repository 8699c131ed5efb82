"""What the log says while replicas are missing."""

from __future__ import annotations

from pathlib import Path

import pytest

from actors._internal.cluster.pool import ReplicaPool
from actors._internal.cluster.ray_transport import RayTransport
from tests.support.journal import CONFIG, journal_of
from zoray._core.protocol.membership import Membership, Placement, ReplicaPhase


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
    assert list(logged) == [10, 310, 610, 790]
    assert all(fact in logged[610] for fact in ("1 of 3", "2 waiting", f"{CONFIG.threads_per_replica} CPU"))
    assert "2 of 3" in logged[790]
