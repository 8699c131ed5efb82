"""Bugs put in on purpose: the simulation has to find each of them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from actors.cluster.heartbeats import Heartbeats
from actors.cluster.ray_transport import RayTransport
from actors.coordinator import opening
from actors.coordinator.ledger_end import read_end
from actors.coordinator.loop import TrainingLoop
from actors.fleet.dispatch import Dispatch
from actors.fleet.fleet import Fleet
from actors.fleet.handshake import Handshake
from actors.fleet.stalls import Stalls
from actors.protocol import assign, checks, decide, disputes, state_machine
from actors.protocol.handover import Handover
from actors.protocol.messages import AppendCommit, CommitDurable
from actors.protocol.tolerance import Tolerance
from tests.support.simulation.clock import NEVER
from tests.support.simulation.faults import Faults
from tests.support.simulation.model import apply
from tests.support.simulation.replica import Replica
from tests.support.simulation.requirements import InvariantError
from tests.support.simulation.scenarios import steady
from tests.support.simulation.simulator import Simulation, with_a_liar
from zoray.ledger.store.folder_lock import FolderTerm
from zoray.step.records import PassResult

ENOUGH = 300
accept = state_machine._accept
apply_commits = Replica._apply
members_of = Handover.members
continued = Handover.continued
carry_out = TrainingLoop._carry_out
convict = checks._convict
assign_once = Dispatch.assign


def accept_results_of_other_steps(state: Any, event: Any, now: float) -> None:
    accept(state, replace(event, item=event.item._replace(step=state.step)), now)


def let_results_depend_on_the_replica(state: Any, event: Any, now: float) -> None:
    if isinstance(event.payload, PassResult) and event.replica != "r0":
        event = replace(event, payload=replace(event.payload, scale=event.payload.scale * 1.5))
    accept(state, event, now)


def forget_the_method_on_resume(ledger):
    return read_end(ledger)._replace(method_state=())


async def append_without_checking_the_term(loop, action):
    if isinstance(action, AppendCommit):
        loop.ledger.append(action.commit)
        loop.parts.fleet.events.put_nowait(CommitDurable(action.commit.step))
    else:
        await carry_out(loop, action)


def apply_twice(replica: Replica, commits: Any) -> None:
    for commit in commits:
        apply_commits(replica, [commit])
        replica.weight = apply(replica.weight, commit)


def use_names_again(handover, shards, now):
    return replace(members_of(handover, shards, now), launched=0)


def forget_who_is_unchecked(handover, state):
    return continued(replace(handover, unchecked={}), state)


def blame_the_majority(state, item, wrong, right, actions):
    convict(state, item, [right[0].replica], right[1:], actions)


@pytest.mark.every(8)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "name", "bug"),
    [
        (state_machine, "_accept", accept_results_of_other_steps),
        (state_machine, "_accept", let_results_depend_on_the_replica),
        (state_machine, "_defect", lambda state, reply: None),
        (Stalls, "_judge", lambda *_: None),
        (assign, "remove", lambda state, name: state.members.pop(name, None)),
        (opening, "read_end", forget_the_method_on_resume),
        (TrainingLoop, "_carry_out", append_without_checking_the_term),
        (Replica, "_apply", apply_twice),
        (Simulation, "fsync_works", False),
        (FolderTerm, "holds", lambda term: True),
        (Handover, "members", use_names_again),
        (checks, "_agreements", lambda _, votes: dict.fromkeys(votes, checks._Agreements(set(), set()))),
    ],
)
def test_bug_is_found(place: object, name: str, bug: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(place, name, bug)
    check_found(Simulation, monkeypatch)


@pytest.mark.release
@pytest.mark.parametrize(
    ("place", "name", "bug"),
    [
        (Tolerance, "agree", lambda *_: True),
        (Handover, "continued", forget_who_is_unchecked),
        (decide, "note_unchecked", lambda state: None),
        (checks, "_convict", blame_the_majority),
        (disputes, "discard_results", lambda state, names: None),
    ],
)
def test_bug_that_only_a_liar_shows_is_found(place, name, bug, monkeypatch):
    monkeypatch.setattr(place, name, bug)
    check_found(with_a_liar, monkeypatch)


def assign_twice(dispatch, *arguments):
    assign_once(dispatch, *arguments)
    assign_once(dispatch, *arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "name", "bug", "symptom"),
    [
        (Dispatch, "assign", assign_twice, "are repeated"),
        (Fleet, "_adopt", lambda *_: None, "no progress"),
        (RayTransport, "request", lambda *_: None, "no progress"),
        (Heartbeats, "check", lambda self, *_: dict.fromkeys(self.addresses, False), "no progress"),
        (Handshake, "_replay", AsyncMock(side_effect=lambda _, ledger, step: ledger.next_step), "without a cause"),
    ],
)
def test_bug_around_the_loop_is_found(place, name, bug, symptom, monkeypatch):
    def play():
        world = steady(4, 12, Faults(1, machines="a", max_machines=1), pass_seconds=lambda step: 10.0, save_steps=99)
        world.tick = 10.0
        world.at(100.0, lambda: world.take_over(NEVER))
        world.at(200.0, lambda: world.silence("a"))
        world.run()

    play()
    monkeypatch.setattr(place, name, bug)
    with pytest.raises(InvariantError) as caught:
        play()
    assert symptom in str(caught.value)


def check_found(schedule, monkeypatch):
    for seed in range(ENOUGH):
        try:
            schedule(seed).run()
        except InvariantError as error:
            assert f"seed {seed}," in str(error) and "TypeError" not in str(error)
            monkeypatch.undo()
            schedule(seed).run()  # so it is the bug that has failed it
            return
    pytest.fail(f"{ENOUGH} schedules have not found the bug")
