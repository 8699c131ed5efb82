"""The kernel's decisions, one by one. `tests/simulation` plays them together, with faults."""

from __future__ import annotations

import math
import subprocess
import sys
from dataclasses import replace

import pytest

from actors.protocol.assign import deadline
from actors.protocol.member import Member
from actors.protocol.messages import (
    AppendCommit,
    Assign,
    CommitDurable,
    Failed,
    Finish,
    Item,
    Release,
    RemoveReplica,
    ReplicaStuck,
    Reply,
    Report,
    Rewind,
    Rewound,
    StopRequested,
    Tick,
)
from actors.protocol.state_machine import transition
from tests.support.protocol import Run, of
from zoray.step.records import NO_SLOPE, Kind, PassResult

ONE = PassResult((1,), 1.0, 1.0)
"""Result of a pass with one direction."""


def test_whole_run() -> None:
    run = Run(eval_steps=2, eval_batches=2, save_steps=2)
    run.play(run.join("a"))
    commits = [action.commit for action in of(AppendCommit, run.log)]
    assert [commit.step for commit in commits] == [0, 1, 2] and commits[2].previous == commits[1].hash
    records = [report.record for report in of(Report, run.log)]
    assert [record.evaluation.count if record.evaluation else 0 for record in records] == [4, 0, 4, 4]
    assert [a.items[0].step for a in of(Assign, run.log) if a.items[0].kind is Kind.SNAPSHOT] == [2]
    assert (run.end.reason, run.end.step, run.end.digest) == ("done", 3, 7)


def test_late_item_is_given_to_another_replica_and_the_first_answer_counts() -> None:
    run = Run(directions=3)
    slow, quick = run.begin("a", "b")
    (last,) = run.answer(quick, now=1.0)
    assert run.answer(last, now=2.0) == []
    assert of(Assign, run.feed(Tick(), 2.9)) == []
    assert of(Assign, run.feed(Tick(), 3.1)) == [Assign("b", slow.items, 0)]
    assert run.answer(Assign("b", slow.items, 0), now=4.0)[0].items == (Item(Kind.PASS, 1, 0),)
    run.answer(slow, slope=99.0, now=5.0)
    assert run.state.counters.stale == 1 and run.state.step == 1


def test_a_slow_replica_leaves_its_pass_to_a_fast_one_and_only_repeats_another_to_be_timed() -> None:
    run = Run(max_steps=9)
    slow, quick = run.begin("slow", "quick")
    run.answer(quick, now=1.0)
    todo = {assign.replica: assign for assign in run.answer(slow, now=5.0)}
    assert todo["slow"].items == todo["quick"].items == (Item(Kind.PASS, 1, 0),)
    assert run.answer(todo["quick"], now=6.0) == [Assign("quick", (Item(Kind.PASS, 1, 1),), 1)]


def test_idle_replica_also_runs_a_pass_that_a_slow_one_would_finish_much_later() -> None:
    run = Run(max_steps=9)
    slow, _ = run.begin("slow", "other")
    run.state.members["slow"] = replace(run.state.members["slow"], times={Kind.PASS: (5.0,)})
    run.state.members["quick"] = Member(0, proven=True, times={Kind.PASS: (1.0,)})
    run.state.idle["quick"] = None
    assert of(Assign, run.feed(Tick(), 0.1)) == [Assign("quick", slow.items, 0)]


def test_replica_that_hangs_delays_neither_a_snapshot_nor_the_end() -> None:
    run = Run(max_steps=9, directions=8, save_steps=1)
    todo = run.begin("works", "hangs")

    def play(seconds: int) -> None:
        for _ in range(seconds):
            actions = run.feed(Tick(), run.now + 1.0)
            for commit in of(AppendCommit, actions):
                actions += run.feed(CommitDurable(commit.commit.step))
            todo.extend(of(Assign, actions))
            for assign in [assign for assign in todo if assign.replica == "works"][:1]:
                todo.remove(assign)
                todo.extend(run.answer(assign))

    play(60)
    assert 3 <= run.state.step < 9 and "hangs" in run.state.members
    todo.extend(of(Assign, run.feed(ReplicaStuck("hangs")) + run.feed(StopRequested())))
    play(60)
    assert (run.end.reason, run.end.digest) == ("stopped", 7)
    assert [release.replica for release in of(Release, run.log)] == ["hangs"]


def test_one_slow_first_pass_does_not_set_the_deadline_of_the_run() -> None:
    run = Run(directions=8)
    todo = run.join("a")
    for now in (600.0, 601.0, 602.0):
        todo = run.answer(todo[0], now=now)
    assert deadline(run.state, Kind.PASS) == 3.0


def test_only_work_that_reads_a_batch_may_take_a_minute() -> None:
    """A lost digest is missed as soon as in other runs; a replica that reads examples for the first time has time."""
    run = Run(keeps_batches=True, max_steps=1)
    todo = run.join("a", "b")
    assert {assign.items[0].kind for assign in todo} >= {Kind.PASS}
    assert run.state.members["a"].timeout == 60.0
    run.play(todo)
    assert run.end.reason == "done" and all(kind in (Kind.PASS, Kind.EVAL) for kind, _ in run.state.readers)
    digests = [assign for assign in of(Assign, run.log) if assign.items[0].kind is Kind.DIGEST]
    assert digests and run.state.members["b"].timeout == 0.0


def test_time_alone_neither_repeats_a_request_nor_ends_a_replica() -> None:
    run = Run()
    run.answer(run.join("a")[0])
    assert not any(run.feed(Tick(), now) for now in range(0, 10_000, 10))


def test_replica_that_is_asked_to_leave_finishes_its_item() -> None:
    run = Run(directions=5)
    (first,) = run.join("a")
    assert not run.feed(RemoveReplica("a"))
    run.answer(first)
    assert [(release.replica, release.fault) for release in of(Release, run.log)] == [("a", False)]
    assert Item(Kind.PASS, 0, 0) in run.state.results


def test_failing_replica_is_released_and_an_item_that_fails_everywhere_ends_the_run() -> None:
    run = Run(directions=50)
    bad, good = run.join("bad", "good")
    while "bad" in run.state.members:
        run.feed(Failed("bad", run.state.members["bad"].items[0], "no such device"))
        (good,) = run.answer(good)
    assert not of(Finish, run.log) and "failed 5 times in a row" in of(Release, run.log)[0].reason
    for _ in range(3):
        run.feed(Failed("good", run.state.members["good"].items[0], "IndexError: 7"))
    assert not of(Finish, run.log) and not run.state.members
    (fresh,) = run.join("fresh")
    if fresh.items[0].kind is Kind.DIGEST:
        (fresh,) = run.answer(fresh)
    run.feed(Failed("fresh", fresh.items[0], "IndexError: 7"))
    assert run.end.reason == "failed" and "IndexError: 7" in run.end.text
    assert bad.items[0] in run.state.results


def test_failed_snapshot_is_left_out() -> None:
    run = Run(save_steps=1)
    todo = run.join("a")
    failed = []
    while todo:
        assign = todo.pop()
        if assign.items[0].kind is Kind.SNAPSHOT:
            failed.append(assign.items[0].step)
            todo += of(Assign, run.feed(Failed("a", assign.items[0], "disk full")))
        else:
            todo += run.answer(assign)
    assert failed == [1, 2, 3]  # each is tried once, and costs neither the replica nor a step
    assert run.end.reason == "done" and len(of(AppendCommit, run.log)) == 3
    assert not any(release.fault for release in of(Release, run.log))


def test_steps_of_a_replica_with_wrong_weights_are_computed_again() -> None:
    run = Run(max_steps=4)
    run.play(run.begin("a", "b", "c"), {"b": 8})
    assert [rewind.step for rewind in of(Rewind, run.log)] == [0] and not run.state.members
    run.feed(Rewound(0, bytes(32), 0))
    run.play(run.join("d", "e"))
    assert run.end.digest == 7 and len(of(AppendCommit, run.log)) == 8
    assert {release.replica: release.fault for release in of(Release, run.log)} == {"b": True, "a": False, "c": False}


def test_without_a_majority_the_next_replica_decides_which_was_wrong() -> None:
    run = Run(max_steps=2)
    run.play(run.begin("a", "b"), {"a": 8})
    assert {release.replica for release in of(Release, run.log)} == {"a", "b"} and not of(Rewind, run.log)
    run.play(run.join("c"), {"c": 7})
    assert [rewind.step for rewind in of(Rewind, run.log)] == [0]


def test_replicas_that_never_agree_end_the_run() -> None:
    run = Run(max_steps=1)
    run.play(run.begin("r0", "r1"), {"r0": 0, "r1": 1})
    for digest in range(2, 5):
        run.play(run.join(f"r{digest}"), {f"r{digest}": digest})
    assert run.end.reason == "numerics" and "weights" in run.end.text and "4 times" in run.end.text


def test_newcomer_gives_its_digest_first_and_two_others_are_asked_for_theirs() -> None:
    run = Run(directions=20, max_steps=99)
    todo = run.join("a", "b", "c", "d")
    while run.state.step < 2:
        todo += run.answer(todo.pop(0))
    (newcomer,) = run.join("e")
    assert newcomer.items == (Item(Kind.DIGEST, 2),)
    asked = set[str]()
    while run.state.step < 3:
        todo += run.answer(todo.pop(0))
        asked |= {assign.replica for assign in todo if assign.items[0] == Item(Kind.DIGEST, 2)}
    assert len(asked) == 2 and not run.state.members["e"].proven
    run.answer(newcomer)  # late, and still a proof
    assert run.state.members["e"].proven


@pytest.mark.slow
def test_comparing_all_digests_costs_at_most_one_percent() -> None:
    run = Run(max_steps=1000, directions=2)
    todo, compared = run.join("a", "b"), 0
    while run.state.step < 900:
        assign = todo.pop(0)
        compared += assign.items[0].kind is Kind.DIGEST
        todo += run.answer(assign, now=run.now + 0.5)
    assert 2 <= compared <= 0.02 * run.now + 4


@pytest.mark.parametrize(("saving", "interval"), [(0.0, 2), (0.25, 5), (1.0, 10), (5.0, 20)])
def test_snapshot_is_due_when_replay_takes_long(saving: float, interval: int) -> None:
    run = Run(max_steps=40)
    run.state.durations[Kind.SNAPSHOT] = (saving,) * 31
    run.play(run.join("a"), applying=0.25)
    steps = [a.items[0].step for a in of(Assign, run.log) if a.items[0].kind is Kind.SNAPSHOT]
    assert steps == list(range(interval, 41, interval))


def test_stop_ends_the_run_with_digests_and_asked_twice_or_before_a_step_at_once() -> None:
    for times, digest in ((1, 7), (2, None)):
        run = Run(max_steps=9)
        todo = run.join("a", "b")
        while run.state.step < 1:
            todo += run.answer(todo.pop(0))
        for _ in range(times):
            todo += of(Assign, run.feed(StopRequested()))
        run.play(todo)
        assert (run.end.reason, run.end.step, run.end.digest) == ("stopped", 1, digest)
    run = Run()
    run.join("a")
    run.feed(StopRequested())
    assert (run.end.reason, run.end.text) == ("stopped", "stopped at step 0")


@pytest.mark.parametrize(("good", "text"), [(0, "from the first step on"), (3, "after step 3")])
def test_losses_that_are_not_finite_end_the_run_with_advice(good: int, text: str) -> None:
    run = Run(max_steps=99)
    todo = run.join("a")
    while todo:
        todo += run.answer(todo.pop(0), slope=1.0 if run.state.step < good else math.nan)
    assert run.end.reason == "numerics" and text in run.end.text and run.state.step == good + 5


def test_processes_of_a_replica_get_as_many_items_and_the_curvature_is_measured_alone() -> None:
    run = Run(directions=6, eval_batches=3, method="curvature")
    todo, given = run.join("a", width=4), list[list[int]]()
    while run.state.step == 0:
        given.append([item.part for item in todo[0].items])
        todo = run.answer(todo[0])
    assert given == [[0, 1, 2], [0], [1, 2, 3, 4], [5]]


def sweeping(run: Run, **seconds: float) -> list[Assign]:
    for name, time in seconds.items():
        run.state.members[name] = Member(0, proven=True, width=2, swept={Kind.PASS: 1}, times={Kind.PASS: (time,)})
        run.state.idle[name] = None
    return of(Assign, run.feed(Tick()))


@pytest.mark.parametrize(("seconds", "shares"), [(1.0, [8, 8]), (1.05, [8, 8]), (3.0, [12, 4])])
def test_replicas_that_sweep_get_their_shares_at_once(seconds: float, shares: list[int]) -> None:
    assert [len(assign.items) for assign in sweeping(Run(directions=16), a=1.0, b=seconds)] == shares


def test_a_failed_sweep_is_repeated_round_by_round() -> None:
    run = Run(directions=16)
    (first,) = sweeping(run, a=1.0)
    (second,) = of(Assign, run.feed(Failed("a", first.items[0], "no memory")))
    assert len(first.items) == 16 and second.items == first.items[:2] and len(run.state.queue) == 14


def test_a_smaller_last_pass_runs_alone() -> None:
    run = Run(directions=11, directions_per_pass=3)
    todo, given = run.join("a", width=2), list[list[int]]()
    while run.state.step == 0:
        given.append([item.part for item in todo[0].items])
        todo = run.answer(todo[0])
    assert given == [[0, 1], [2], [3]]


def test_each_slope_belongs_to_its_direction() -> None:
    run = Run(directions=5, directions_per_pass=2)
    run.join("a")
    for part, slopes in ((2, (5,)), (0, (1, 2)), (1, (3, NO_SLOPE))):
        run.feed(Reply("a", Item(Kind.PASS, 0, part), PassResult(slopes, 0.5, 1.0)))
    assert run.state.update is not None
    assert str(run.state.update.slopes) == "(0.5, 1.0, 1.5, nan, 2.5)"


def test_a_first_direction_without_a_finite_loss_does_not_end_the_run() -> None:
    run = Run(method="curvature")
    run.join("a")
    run.feed(Reply("a", Item(Kind.PASS, 0, 0), PassResult((NO_SLOPE,), 0.0, math.nan)))
    run.feed(Reply("a", Item(Kind.PASS, 0, 1), ONE))
    assert [action.commit.step for action in of(AppendCommit, run.log)] == [0]


@pytest.mark.slow
def test_work_for_an_answer_does_not_grow_with_the_replicas() -> None:
    def calls(replicas: int) -> int:
        run, count = Run(directions=2 * replicas), 0
        first = run.join(*(f"r{i}" for i in range(replicas)))[0]

        def profile(_: object, event: str, __: object) -> None:
            nonlocal count
            count += event in ("call", "c_call")

        sys.setprofile(profile)
        try:
            transition(run.state, Reply("r0", first.items[0], ONE), 1.0)
        finally:
            sys.setprofile(None)
        return count

    assert calls(1024) == calls(64) < calls(4)


@pytest.mark.slow
def test_kernel_imports_neither_torch_nor_ray() -> None:
    code = "import sys, actors.protocol.state_machine; assert not {'torch', 'ray', 'transformers'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_neither_checks_nor_a_stop_wait_for_a_snapshot_that_hangs() -> None:
    run = Run(max_steps=99, save_steps=2, check_share=1.0, snapshot_timeout=3600.0)
    todo = run.join("a", "b")
    while run.state.step < 9:
        assign = todo.pop(0)
        if assign.items[0].kind is not Kind.SNAPSHOT:
            todo += run.answer(assign)
    run.play(todo + of(Assign, run.feed(StopRequested())))
    assert not of(Finish, run.log)
    run.feed(Tick(), 11.0)
    assert (run.end.reason, run.end.step, run.end.digest) == ("stopped", 9, None)  # nobody confirms the only digest
