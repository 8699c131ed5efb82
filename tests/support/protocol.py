"""The protocol's state machine, driven by hand."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from actors.protocol.member import Member
from actors.protocol.messages import (
    Action,
    AppendCommit,
    Assign,
    CommitDurable,
    DigestValue,
    Event,
    Finish,
    Payload,
    ReplicaReady,
    Reply,
    Tick,
)
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from actors.protocol.state import State
from actors.protocol.state_machine import transition
from tests.support.simulation.model import spsa
from zoray.ledger.evaluation import Evaluation
from zoray.spsa.methods.probes import ProbeResult
from zoray.step.records import Kind, PassResult


def of[T: Action](kind: type[T], actions: Iterable[Action]) -> list[T]:
    return [action for action in actions if isinstance(action, kind)]


class Run:
    """The kernel with a clock, and replicas that answer when told to."""

    def __init__(self, **settings: Any) -> None:
        step = {key: settings.pop(key) for key in ("directions", "directions_per_pass", "method") if key in settings}
        committer = spsa(**{"directions": 2, **step})
        given = {"max_steps": 3, "committer": committer, "learning_rate": lambda step: 0.1, **settings}
        self.state: State = initial_state(Settings(**given), 0, bytes(32))
        self.now, self.log = 0.0, list[Action]()

    def feed(self, event: Event, now: float | None = None) -> tuple[Action, ...]:
        self.now = self.now if now is None else now
        self.state, actions = transition(self.state, event, self.now)
        self.log += actions
        return actions

    def join(self, *names: str, width: int = 1) -> list[Assign]:
        step = self.state.step
        return [assign for name in names for assign in of(Assign, self.feed(ReplicaReady(name, step, width)))]

    def begin(self, *names: str) -> list[Assign]:
        """Give the run replicas whose weights were compared before."""
        self.state.members.update({name: Member(held=0, proven=True) for name in names})
        self.state.idle.update(dict.fromkeys(names))
        return of(Assign, self.feed(Tick()))

    def answer(
        self, assign: Assign, digest: int = 7, slope: float = 1.0, now: float | None = None, applying: float = 0.0
    ) -> list[Assign]:
        """Reply all items of an assignment, and write the commit if there is one; returns what is assigned next."""
        actions = list[Action]()
        for item in assign.items:
            payload: Payload = DigestValue(digest)
            if item.kind is Kind.PASS:
                size = len(self.state.settings.committer.passes[item.part])
                payload = PassResult.of([ProbeResult(0, 0, slope, slope, 0.25, 0.5)] * size, applying)
            elif item.kind is Kind.EVAL:
                payload = Evaluation(4.0, 9.0, 2, 1)
            actions += self.feed(Reply(assign.replica, item, payload), now)
        for commit in of(AppendCommit, actions):
            actions += self.feed(CommitDurable(commit.commit.step))
        return of(Assign, actions)

    def play(self, assigned: Iterable[Assign], digests: dict[str, int] | None = None, **answer: Any) -> None:
        """Reply everything until nothing is left to do."""
        todo = list(assigned)
        while todo:
            assign = todo.pop(0)
            if assign.replica in self.state.members:
                todo += self.answer(assign, (digests or {}).get(assign.replica, 7), **answer)

    @property
    def end(self) -> Finish:
        (finish,) = of(Finish, self.log)
        return finish
