"""With a delay, passes run before their step opens. That saves time, and no schedule changes the ledger."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from actors.membership.names import replica_guest
from actors.protocol import assign, state_machine
from actors.protocol import messages as m
from actors.protocol.opening import initial_state
from tests.support.simulation.faults import Faults, draw
from tests.support.simulation.growth import (
    GrowingProblem,
    GrowingSimulation,
    growing,
    with_any_faults,
    with_wrong_weights,
)
from tests.support.simulation.model import Problem, undisturbed
from tests.support.simulation.replica import Replica
from tests.support.simulation.requirements import InvariantError
from tests.support.simulation.scenarios import schedules, settings, step_time, with_delay
from tests.support.simulation.simulator import Simulation, with_a_liar, with_guests
from zoray.step.records import Kind


def delayed(simulation, delay=None):
    """Give a schedule a delay, by default 1 or 2. It counts the passes that are assigned before their step opens."""
    with_delay(simulation, delay or (2 if simulation.seed % 3 == 2 else 1))

    def count(process, action):
        if isinstance(action, m.Assign) and action.replica in process.state.members:
            simulation.happened["ahead"] += action.items[0].step > process.state.step
            simulation.happened["while busy"] += bool(process.state.members[action.replica].waiting)

    simulation.before_action = count
    return simulation


def played(simulations):
    return sum((delayed(simulation).run().happened for simulation in simulations), Counter())


def test_each_delay_has_a_ledger_of_its_own():
    assert len({undisturbed(Problem(settings(2, 4, delay=delay))).ledger for delay in (0, 1, 2)}) == 3


@pytest.mark.release
@schedules(10, 24)
def test_every_schedule_ends_in_the_same_ledger(count):
    happened = played(map(Simulation, range(count)))
    assert happened["ahead"] and happened["crashes"] and happened["takeovers"] and happened["while busy"]


@schedules(4, 24)
def test_so_does_every_schedule_with_guests(count):
    assert played(map(with_guests, range(count)))["while busy"]


@pytest.mark.every(3)
@schedules(2, 6)
@pytest.mark.parametrize("grow", [None, "replicas", "noise"])
def test_so_does_every_schedule_with_sites_and_a_changing_batch(grow, count):
    simulations = [with_any_faults(seed, grow) for seed in range(count)]
    for simulation in simulations[::2]:
        simulation.faults = replace(simulation.faults, guests=("desk", "cloud"), replicas=simulation.seed % 3)
    happened = played(simulations)
    assert happened["ahead"] and happened["growths"]


@pytest.mark.slow
def test_a_pass_that_ran_with_a_wrong_guess_of_its_size_would_change_the_ledger(monkeypatch):
    class BySize(GrowingProblem):
        def run(self, weight, item, extent=None):
            return super().run(weight, item, extent and extent._replace(first=extent.first + extent.size))

    def run():
        problem = BySize(growing(max_steps=60, grow="noise").settings)
        for seed in range(4):
            delayed(GrowingSimulation(seed, problem, Faults(replicas=5)), 1).run()

    run()
    monkeypatch.setattr(state_machine, "_is_of_a_present_step", lambda state, reply: reply.item.step >= state.step)
    with pytest.raises(InvariantError):
        run()


@pytest.mark.release
@schedules(8, 24)
def test_nothing_stays_of_a_liar_or_of_wrong_weights(count):
    assert played(map(with_a_liar, range(count)))["rewinds"]
    spoiled = (with_wrong_weights(seed, grow) for seed in range(count // 4) for grow in (None, "replicas"))
    assert played(spoiled)["diverged"]


@schedules(2, 6)
@pytest.mark.parametrize("chunk", [1, assign.READ_CHUNK])
def test_no_replica_needs_a_commit_that_is_dropped(chunk, monkeypatch, count):
    monkeypatch.setattr(assign, "READ_CHUNK", chunk)
    problem = Problem(settings(2, 16, save_steps=2, check_share=0.3, saves_results=True))
    simulations = []
    for seed in range(count):
        faults = replace(draw(random.Random(seed))[1], guests=("desk",) * (seed % 3))
        simulations.append(Simulation(seed, problem, faults))
        simulations[-1].compacts = True
    assert played(simulations)["compactions"] >= count


@pytest.mark.parametrize(("own", "guests"), [(3, ()), (0, ("desk", "cloud"))])
def test_every_snapshot_is_written_though_the_passes_of_its_step_are_done(own, guests):
    problem = Problem(settings(1, 20, save_steps=5))
    simulation = Simulation(0, problem, Faults(own, guests=guests, longest_start=5.0, delay=0.0))
    simulation.speeds = dict.fromkeys(("r0", "r1", "r2", *guests), 1.0)
    delayed(simulation, 2).run()
    assert {step for step, *_ in simulation.usable_snapshots()} == {0, 5, 10, 15, 20}


def test_an_evaluated_step_waits_for_the_writer_of_the_snapshot_before_it():
    problem = Problem(settings(1, 13, save_steps=3, eval_steps=4, eval_batches=1, saves_results=True))
    simulation = Simulation(0, problem, Faults(3, longest_start=5.0, delay=0.0))
    simulation.speeds = dict.fromkeys(("r0", "r1", "r2"), 1.0)
    delayed(simulation, 1).run()
    assert {step for step, *_ in simulation.usable_snapshots()} >= {4, 8, 12}


@pytest.mark.slow
@pytest.mark.parametrize("fatal", [False, True])
def test_a_pass_that_always_fails_ends_the_run_at_its_own_step(fatal, monkeypatch):
    run = Replica._run

    def breaking(replica, item, extent):
        if item.kind is Kind.PASS and item.step == 4 and replica.world.stormy:
            for _ in range(3):
                replica.world.fault("items that fail")
            return m.Failed(replica.name, item, "it broke", fatal=fatal)
        return run(replica, item, extent)

    monkeypatch.setattr(Replica, "_run", breaking)
    simulation = Simulation(0, Problem(settings(7, 6)), Faults(replicas=3, longest_start=5.0))
    simulation.speeds = {"r0": 1.0, "r1": 1.0, "r2": 3.0}
    first, *_ = delayed(simulation, 1).run().ends
    assert (first.reason, first.step, "it broke" in first.text) == ("failed", 4, True)


class Scripted:
    """A state machine with a delay of 1, whose replicas reply when they are told to. It is at step 1."""

    def __init__(self, names, **more):
        self.problem = Problem(settings(len(names), 9, delay=1, **more))
        self.state = initial_state(self.problem.settings, 1, bytes(32))
        self.actions = []
        for name in names:
            self.feed(m.ReplicaReady(name, 1, nodes=(name,), proven=True))

    def feed(self, event):
        self.state, actions = state_machine.transition(self.state, event, 0.0)
        self.actions += actions

    def item(self, name):
        return self.state.members[name].items[0]

    def reply(self, name, weight=1.0):
        self.feed(m.Reply(name, self.item(name), self.problem.run(weight, self.item(name))))

    def all(self, kind):
        return [action for action in self.actions if isinstance(action, kind)]


def test_an_early_failure_is_reported_and_costs_no_other_pass():
    run = Scripted(["r0", "r1", "r2"])
    run.reply("r0")
    run.reply("r1")
    failed, running = run.item("r0"), run.item("r1")
    run.feed(m.Failed("r0", failed, "the judge is away"))
    assert ["the judge is away" in warning.text for warning in run.all(m.Warn)] == [True]
    assert "r0" in run.state.idle
    run.reply("r1")
    run.reply("r2")
    run.feed(m.CommitDurable(1))
    given = Counter(item for action in run.all(m.Assign) for item in action.items)
    assert (failed.step, given[failed], given[running]) == (2, 2, 1) and running in run.state.results


def test_digests_that_come_while_the_commit_is_written_are_compared():
    run = Scripted(["r0", "r1", "r2"], offloads=True)
    for name in ("r0", "r1", "r2"):
        run.reply(name)
    run.state.comparing = run.state.comparing_all = True
    for name in ("r0", "r1", "r2"):
        run.reply(name)
    run.feed(run.all(m.Compute)[-1].run())
    assert run.all(m.AppendCommit) and {run.item(name).kind for name in run.state.members} == {Kind.DIGEST}
    for name, weight in (("r0", 1.0), ("r1", 1.0), ("r2", -1.0)):
        run.reply(name, weight)
    run.feed(m.CommitDurable(1))
    assert run.all(m.Rewind) == [m.Rewind(1)] and not run.state.counters.stale


@pytest.mark.slow
@pytest.mark.parametrize(("own", "guests"), [(2, ()), (1, ("desk",)), (0, ("desk", "cloud"))])
def test_two_replicas_whose_digests_come_late_do_not_disagree_for_long(own, guests):
    faults = Faults(own, guests=guests, longest_start=5.0, delay=0.0)
    simulation = Simulation(0, Problem(settings(2, 125, save_steps=200, delay=1)), faults)
    simulation.speeds = dict.fromkeys(("r0", "r1", *guests), 1.0)
    simulation.spread = 0.02
    found = []

    def watch(process, action):
        if isinstance(action, m.AppendCommit) and action.commit.step == 5 and not simulation.wrong:
            simulation.corrupt = {max(process.state.members, key=replica_guest): 7}
        if isinstance(action, m.Release) and action.fault:
            found.append(process.state.step)

    simulation.before_action = watch
    simulation.run()
    assert found[0] < 100


@pytest.mark.slow
@pytest.mark.parametrize(("own", "delay", "interval"), [(1, 1, 1), (3, 1, 1), (1, 2, 2)])
def test_no_step_of_save_steps_goes_without_a_snapshot(own, delay, interval):
    _, simulation = step_time(own, own, {}, steps=8, delay=delay, save_steps=interval)
    assert {step for step, *_ in simulation.usable_snapshots()} == set(range(0, 9, interval))


@schedules(1, 6)
@pytest.mark.parametrize("own", [0, 1])
def test_a_fast_guest_that_is_honest_only_in_checks_is_found(own, monkeypatch, count):
    run = Replica._run
    latest = {}

    def sly(replica, item, extent):
        if replica.guest == "liar" and item.kind is Kind.PASS:
            is_check = item.step < latest.get(replica, 0)
            latest[replica] = max(item.step, latest.get(replica, 0))
            replica.world.liars = {} if is_check else {"guest liar": 4}
        return run(replica, item, extent)

    monkeypatch.setattr(Replica, "_run", sly)
    guests = {"liar": 0.8, "desk": 1.0} | ({} if own else {"cloud": 1.0})
    for seed in range(count):
        _, simulation = step_time(3, own, guests, steps=20, seed=seed, delay=1, check_share=0.3)
        assert simulation.happened["wrong_slopes"] == 1


@pytest.mark.slow
def test_replicas_with_uneven_passes_hardly_wait():
    def busy_share(delay):
        simulation = Simulation(0, Problem(settings(8, 40, delay=delay)), Faults(8, longest_start=5.0))
        simulation.speeds = {f"r{number}": 1.0 for number in range(8)}
        simulation.spread = 0.6
        return 40 * 10 / simulation.run().now

    assert busy_share(0) < 0.7 < 0.87 < busy_share(1)


@pytest.mark.slow
@pytest.mark.parametrize(("passes", "own"), [(2, 0), (8, 0), (9, 1)])
def test_the_round_trip_of_guests_takes_no_time(passes, own):
    guests = {"desk": 1.0, "cloud": 1.0}
    alone = 10 * passes / (own + len(guests))
    seconds, _ = step_time(passes, own, guests, round_trip=0.3 * alone, steps=25, delay=1)
    assert seconds < 1.04 * alone
