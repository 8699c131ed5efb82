"""When `zoray train` leaves a run to its guests, and when it becomes one of them."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from actors.metrics.status import Progress
from actors.protocol.messages import Finish
from launch.joining.succession import has_ended
from launch.training.guest_lead import join_lead, join_successor, lead_until_end, other_job
from zoray.errors import LedgerError


@pytest.fixture
def join(monkeypatch):
    join = Mock()
    monkeypatch.setattr("launch.training.join.join_own_run", join)
    return join


def supervisor(end, interrupted=False, has_had_guests=False):
    progress = Progress(3, 6, has_had_guests=has_had_guests)
    return SimpleNamespace(run=Mock(side_effect=[end]), stop=Mock(), interrupted=interrupted, progress=progress)


@pytest.mark.slow
@pytest.mark.parametrize("guest", ["", "north"])
def test_a_guest_that_leads_is_joined_and_another_job_is_awaited(copied, join, guest):
    lock = copied.store.lock()
    lock.guest = guest
    with lock:
        assert join_lead(copied, copied.config(), (), Mock()) == join.called == bool(guest)
        assert (other_job(copied) is None) == bool(guest)


@pytest.mark.slow
def test_a_lost_lock_is_an_error_only_without_guests(copied, join):
    with pytest.raises(LedgerError):
        lead_until_end(supervisor(LedgerError("The lock is lost.")), copied)
    lead = supervisor(LedgerError("The lock is lost."), has_had_guests=True)
    finish = lead_until_end(lead, copied)
    assert not join_successor(lead, copied, copied.config(), Finish("done", 6, ""), "job")
    assert join_successor(lead, copied, copied.config(), finish, "job") and join.call_count == 1


@pytest.mark.slow
@pytest.mark.parametrize("interrupted", [False, True])
def test_an_evicted_lead_leaves_the_run_to_its_guests(copied, interrupted):
    copied.write_state({"state": "stopped"})
    lead_until_end(supervisor(Finish("stopped", 3, ""), interrupted), copied)
    assert has_ended(copied.read_state()) != interrupted
