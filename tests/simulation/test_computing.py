"""What happens while the coordinator sums a step's slopes, or writes the ledger."""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import replace

import pytest

from actors.protocol import messages as m
from actors.protocol.tolerance import Tolerance
from tests.support.protocol import Run, of
from tests.support.simulation.clock import NEVER
from tests.support.simulation.faults import Faults
from tests.support.simulation.model import Problem
from tests.support.simulation.scenarios import SIX_STEPS
from tests.support.simulation.simulator import Simulation
from zoray.errors import NumericsError
from zoray.step.step import Committer

SLOW_SUM = Faults(computing=20.0, delay=3.0, storing=0.5)


def stop(process):
    process.stop()


def stop_twice(process):
    stop(process)
    stop(process)


def die(process):
    process.world.after(0.0, lambda: process.world.take_over(NEVER))


def freeze(process):
    process.world.after(0.0, lambda: process.world.take_over(15.0))


def lose_all_replicas(process):
    for replica in process.world.alive():
        replica.crash()


def disturbed(simulation, kind, number, fault):
    """Play a schedule in which a fault precedes an action of some kind and number."""
    numbers = itertools.count()

    def before_action(process, action):
        if isinstance(action, kind) and next(numbers) == number:
            simulation.happened["disturbed"] += 1
            fault(process)

    simulation.before_action = before_action
    return simulation.run()


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("fault", [stop, stop_twice, die, freeze, lose_all_replicas])
@pytest.mark.parametrize("kind", [m.Compute, m.AppendCommit])
def test_a_fault_during_a_sum_or_a_write_changes_no_commit_and_loses_no_record(kind, fault):
    for number in (0, 1, 4):
        problem = Problem(replace(SIX_STEPS, check_share=number // 4))
        played = disturbed(Simulation(number, problem, SLOW_SUM), kind, number, fault)
        assert played.happened["disturbed"]
        if fault in (stop, stop_twice) and kind is m.AppendCommit:
            assert (played.ends[0].reason, played.ends[0].step) == ("stopped", number + 1)


@pytest.mark.slow
def test_a_rollback_during_a_sum_discards_it():
    """A replica that joins makes the others give their digests, which shows the wrong weights."""

    def add_a_replica(process):
        process.scale(3)

    happened = Counter()
    for seed in range(6):
        faults = Faults(replicas=2, delay=5.0, computing=600.0)
        simulation = Simulation(seed, Problem(SIX_STEPS), faults, corrupt={"r0": 2})
        happened += disturbed(simulation, m.Compute, 3, add_a_replica).happened
    assert happened["Rewind while computing"]


@pytest.mark.slow
def test_a_run_that_is_stopped_during_a_rollback_ends_where_its_ledger_does():
    happened = Counter()
    for seed in range(6):
        faults = replace(SLOW_SUM, replicas=3, delay=5.0)
        simulation = Simulation(seed, Problem(SIX_STEPS), faults, corrupt={"r0": 2})
        happened += disturbed(simulation, m.Rewind, 0, stop_twice).happened
    assert happened["disturbed"]


def summing(**settings):
    """Return a run whose replicas a and b have replied in step 0, and its request for their sum."""
    run = Run(offloads=True, **settings)
    run.play(run.begin("a", "b"))
    (request,) = of(m.Compute, run.log)
    return run, request


def test_the_state_machine_neither_sums_nor_compares_slopes_itself(monkeypatch):
    calls = []
    decide = Committer.commit
    monkeypatch.setattr(Committer, "commit", lambda *args, **keys: calls.append("sum") or decide(*args, **keys))
    monkeypatch.setattr(Tolerance, "are_identical", lambda *_: calls.append("compare") or True)
    run = Run(offloads=True, check_share=1.0)
    run.play(run.join("a", "b"))
    assert calls == []
    (comparison,) = of(m.Compute, run.log)
    (request,) = of(m.Compute, run.feed(comparison.run()))
    assert calls == ["compare"] and run.feed(m.Tick()) == ()
    assert of(m.AppendCommit, run.feed(request.run())) and calls == ["compare", "sum"]


def test_the_sum_is_the_same_and_counts_as_the_time_of_the_commit():
    run, request = summing()
    (append,) = run.feed(request.run(), now=9.0)
    (report,) = of(m.Report, run.feed(m.CommitDurable(0), now=10.0))
    inline = Run()
    inline.play(inline.begin("a", "b"))
    assert append == of(m.AppendCommit, inline.log)[0]
    assert (report.record.decided, report.record.durable) == (0.0, 10.0)


def test_a_sum_is_dropped_if_one_of_its_results_turns_out_to_be_wrong():
    run = Run(offloads=True, directions=3)
    right, *others = run.begin("a", "b", "c")
    run.answer(right, slope=-50.0)
    run.play(others)
    (spoiled,) = of(m.Compute, run.log)
    digests = run.join("d")
    run.play(digests, {"a": 8})
    assert [release.replica for release in of(m.Release, run.log)] == ["a"]
    _, request = of(m.Compute, run.log)
    assert run.feed(spoiled.run()) == ()
    (append,) = run.feed(request.run())
    assert min(append.commit.coefficients) > 0


def test_an_error_of_the_sum_ends_the_run_with_its_advice(monkeypatch):
    def overflow(*_, **__):
        raise NumericsError("too large", advice="lower it")

    monkeypatch.setattr(Committer, "commit", overflow)
    run, request = summing()
    run.feed(request.run())
    assert run.end == m.Finish("numerics", 0, "too large", "lower it")


def test_a_fatal_error_during_a_write_ends_the_run_after_the_steps_record():
    run = Run(directions=1)
    (first,) = run.begin("a", "b")
    run.feed(m.Tick(), 100.0)
    assert of(m.AppendCommit, run.feed(m.Reply("b", first.items[0], m.PassResult((1,), 1.0, 1.0))))
    run.feed(m.Failed("a", first.items[0], "no such column", fatal=True))
    report, finish = run.feed(m.CommitDurable(0))
    assert (report.record.step, finish.reason, finish.step) == (0, "failed", 1)
