"""A command whose own Ray gets the signal too, as from `scancel`, leaves cleanly."""

import asyncio
import subprocess
import sys
from unittest.mock import AsyncMock

import pytest

from actors.membership.messages import NodesSeen
from actors.membership.roster import NodeView
from tests.support.visit import Visit
from zoray.ledger.store import open_store

BLOCKED_IN_RAY = """
import ctypes, os, signal
from unittest.mock import Mock
from launch.runtime import signals

signals.OwnRay = lambda: Mock(has_ended=True)
signals._GRACE_SECONDS = 0.01
with signals.on_signal(lambda: None), signals.leaving_with_own_ray("it has left"):
    os.kill(os.getpid(), signal.SIGTERM)
    ctypes.CDLL(None).sleep(100)
"""


@pytest.mark.slow
def test_a_call_that_blocks_after_the_signal_does_not_keep_the_command():
    done = subprocess.run([sys.executable, "-c", BLOCKED_IN_RAY], capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (130, "it has left\n", "")


def test_a_guest_asks_its_own_ray_for_room_only_once(tmp_path):
    """Ray aborts a process whose question it cancels."""
    visit = Visit(open_store(tmp_path), weights=1 << 10)
    visit.is_local = True
    visit.look = AsyncMock(return_value=NodesSeen((NodeView("here", 8),), 0.0))

    async def room_beside_a_replica():
        async with visit.joined():
            return (await visit.host._replicas._look(visit.config)).nodes[0].room

    assert asyncio.run(room_beside_a_replica()) == 7
    visit.look.assert_awaited_once()
