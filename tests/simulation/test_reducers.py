"""AdamW's sum, split among reducers that die at any moment, with passes that are lost or malformed.

The state machine, the codec, the plan of the shares and the reducers are the real ones. Machines and their objects are
simulated. Each schedule must give the commits of one process that has all messages.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter
from dataclasses import dataclass, replace
from functools import cache, partial

import numpy as np
import pytest

from actors.membership.machine_record import Avoid
from actors.membership.messages import NodesSeen
from actors.membership.names import replica_guest, replica_name, replica_owner
from actors.membership.rebalancing import rebalance
from actors.membership.roster import Membership, NodeView
from actors.protocol import messages as m
from actors.protocol.attendance import Sites, follow_sites
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from actors.protocol.state_machine import transition
from actors.protocol.tolerance import Tolerance
from actors.transport import reducer_shares as reducer_shares
from actors.transport.reducer import Reducer
from actors.transport.reducer_shares import most_reducers, summing_machines
from actors.transport.split_sum import SplitSum
from zoray.step.codecs import columns
from zoray.step.codecs.jobs import MeanBlocks, OneReducer
from zoray.step.codecs.slices import Cut
from zoray.step.optimizers.adamw import AdamW
from zoray.step.pacing.pace import Pacing
from zoray.step.recipe import plain_recipe
from zoray.step.records import NOT_FINITE, EncodedGradient, Kind, PassResult, Step
from zoray.step.step import Committer

BLOCKS = 150
STEPS = 3
CALM_AFTER = 300.0


@pytest.fixture(autouse=True)
def small_messages_are_split(monkeypatch):
    monkeypatch.setattr(columns, "CHUNK", 16)
    monkeypatch.setattr(columns, "ThreadPoolExecutor", InThisThread)
    monkeypatch.setattr(reducer_shares, "_LEAST_SHARE", 1)
    monkeypatch.setattr(reducer_shares, "_LEAST_SLICE", 1)


class InThisThread:
    """Starting threads would take most of a schedule's time."""

    def __init__(self, *_, **__):
        self.map = map

    def __enter__(self):
        return self

    def __exit__(self, *_):
        return False


@cache
def message(step, part, bits=2):
    """Return a pass with a share of signal, and blocks of very different sizes. A few have no gradient."""
    if (step, part) == (1, 2):
        return NOT_FINITE
    if (step, part) == (2, 1):
        return PassResult((), 0.0, 2.0, sketches=EncodedGradient(7, b"", b""))
    rng = np.random.default_rng([step, part])
    common, own = (
        np.frombuffer(source.bytes(BLOCKS * 16 * bits), np.uint8) for source in (np.random.default_rng(step), rng)
    )
    scales = rng.integers(70, 90, BLOCKS) + 60 * (part == 3) + 40 * (rng.random(BLOCKS) < 0.05)
    slopes = np.where(rng.random(len(own)) < 0.5, common, own)
    sketches = EncodedGradient(int(rng.integers(1, 999)), scales.astype(np.uint8).tobytes(), slopes.tobytes())
    return PassResult((), 0.0, 1.0, sketches=sketches, gradient_rms=1.0)


@dataclass(frozen=True)
class Problem:
    passes: int = 8
    aggregation: str = "mean"
    sites: tuple[str, ...] = ()
    bits: int = 2
    check_share: float = 0.0
    delay: int = 0

    def settings(self, reducers=OneReducer):
        recipe = plain_recipe(AdamW(self.bits), self.passes, 0).for_ledger({"sketches": [[BLOCKS, 128, 1.0]]})
        codec = replace(recipe.codec, aggregation=self.aggregation).summed_by(reducers)
        committer = Committer(replace(recipe, codec=codec))
        # With a pace, the share of signal is in the commit.
        pacing = Pacing(recipe.plan, 100, later_sizes=((1, 2 * self.passes),))
        settings = Settings(100, committer, lambda _: 0.01, offloads=True, check_share=self.check_share, pacing=pacing)
        settings = replace(settings, tolerance=Tolerance(decoder=codec.decoder), delay=self.delay)
        if not self.sites:
            return settings
        sites = Sites(committer, {site: 1.0 + 1.5 * number for number, site in enumerate(self.sites)})
        return replace(
            settings, committer=sites, sites=self.sites, owners={Kind.PASS: sites.owners}, attend=follow_sites
        )


@dataclass(frozen=True)
class Faults:
    """Probabilities: of a reducer's death and of its hanging in each call, and of the others for each pass."""

    reducer_dies: float = 0.0
    reducer_hangs: float = 0.0
    replica_dies: float = 0.0
    malformed: float = 0.0


@dataclass(eq=False)
class Place:
    replica: str
    slices: list


class World:
    """A coordinator, and machines with one replica each. It is the `ReducerHosts`."""

    own = "head"

    def __init__(self, problem, machines, seed=0, faults=Faults(), guests=0, reducers=True):
        self.problem = problem
        self.faults = faults
        self.rng = random.Random(seed)
        self.now = 0.0
        self.happened = Counter()
        self.fetched = Counter()
        self.updates = []
        self.released = []
        self.warnings = []
        self.liars = set()
        self.cut_off = set()
        self.reducers = {}
        self.replicas = {}
        self._events = []
        self._numbers = itertools.count()
        self.sum = None
        self.state = initial_state(problem.settings(self._make_sum if reducers else OneReducer), 0, bytes(32))
        for number in range(machines):
            for site in problem.sites or [""]:
                self.join(f"m{number}", site)
        for number in range(guests):
            self.join(f"g{number}", (problem.sites or [""])[0], guest="desk")

    def _make_sum(self, columns):
        self.sum = SplitSum(columns, self, lambda: self.now)
        return self.sum

    def run(self, steps=STEPS):
        self.later(0.0, self._tick)
        while len(self.updates) < steps:
            when, _, call = heapq.heappop(self._events)
            self.now = max(self.now, when)
            assert self.now < 1e5, "no progress"
            call()
        return [(update.commit.hash, repr(update.signal_share), update.outliers) for update in self.updates]

    def later(self, seconds, call):
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), call))

    def strikes(self, fault):
        has_struck = self.now < CALM_AFTER and self.rng.random() < getattr(self.faults, fault)
        self.happened[fault] += has_struck
        return has_struck

    def join(self, machine, site="", guest=""):
        name = replica_name(next(self._numbers), site, guest)
        self.replicas[name] = machine
        self.later(self.rng.uniform(0, 0.1), lambda: self.feed(m.ReplicaReady(name, self.state.step, nodes=(machine,))))

    def kill(self, name):
        """End a replica with its slices, and start another: half of the time on a new machine."""
        if (machine := self.replicas.pop(name, None)) is not None:
            self.later(self.rng.uniform(0, 3), lambda: self.feed(m.ReplicaLost(name, "killed")))
            machine = self.rng.choice([machine, f"{machine}+"])
            self.later(2.0, lambda: self.join(machine, replica_owner(name), replica_guest(name)))

    def feed(self, event):
        self.state, actions = transition(self.state, event, self.now)
        if self.sum is not None:
            machines = Counter(machine for name, machine in self.replicas.items() if not replica_guest(name))
            self.sum.follow(machines, len(self.state.settings.committer.passes))
        for action in actions:
            match action:
                case m.Assign(name, items, _, extent):
                    cut = None if replica_guest(name) or self.sum is None else self.sum.cut
                    for item in items:
                        self.later(self.rng.uniform(1, 3), partial(self._reply, name, item, cut, extent))
                case m.Compute():
                    self.later(self.rng.uniform(0, 0.5), lambda request=action: self._compute(request))
                case m.AppendCommit(commit):
                    self.later(0.1, lambda step=commit.step: self.feed(m.CommitDurable(step)))
                case m.Report(record):
                    self.updates.append(record.update)
                case m.Release(name):
                    self.released.append(name)
                    self.kill(name)
                case m.Warn(text):
                    self.warnings.append(text)
                case m.Finish() | m.Rewind():
                    raise AssertionError(action)

    def _tick(self):
        self.feed(m.Tick())
        self.later(2.0, self._tick)

    def _compute(self, request):
        if request is self.state.computing or self.rng.random() < 0.3:  # an obsolete one may have begun
            computed = request.run()
            self.later(self.rng.uniform(0, 0.5), lambda: self.feed(computed))

    def _reply(self, name, item, cut, extent):
        if name not in self.replicas:
            return
        if item.kind is not Kind.PASS:
            self.feed(m.Reply(name, item, m.DigestValue(item.step)))
            return
        result = message(item.step, item.part, self.problem.bits)
        sketches = result.sketches
        if self.replicas[name] in self.liars:  # only its last blocks are wrong
            sketches = replace(sketches, scales=sketches.scales[:-9] + bytes([200] * 9))
        if cut is not None and sketches.sizes == cut.sizes:
            slices = cut.slices(sketches)
            if self.strikes("malformed"):
                slices[self.rng.randrange(len(slices))] += b"!"
            sketches = cut.handle(item.step, sketches.targets, cut.summary(item.step, sketches), Place(name, slices))
        self.feed(m.Reply(name, item, replace(result, sketches=sketches), extent))
        if self.strikes("replica_dies"):
            self.later(self.rng.uniform(0, 2), lambda: self.kill(name))

    # What `SplitSum` calls.

    def start(self, machine):
        assert machine not in self.reducers
        self.happened["reducers"] += 1
        reducer = Reducer(lambda wanted, seconds: self.fetch(wanted, seconds, machine))
        self.reducers[machine] = (reducer, self.now + self.rng.uniform(0, 4) * bool(self.updates))

    def has_started(self, machine):
        return self.reducers[machine][1] <= self.now

    def avoid_links(self):
        self.happened["rests"] += 1

    def reach_each_other(self, machines):
        return not self.cut_off

    def end(self, machine):
        del self.reducers[machine]

    def call(self, order, shares, seconds):
        self.happened[f"{type(order.job).__name__} by reducers"] += 1
        self.happened["most reducers"] = max(self.happened["most reducers"], len(shares))
        replies = {machine: self.reducers[machine][0].run(order, blocks) for machine, blocks in shares.items()}
        for machine in shares:
            if self.strikes("reducer_dies"):
                replies[machine] = self.rng.choice([RuntimeError("its process has died"), "nonsense"])
            elif self.strikes("reducer_hangs"):
                replies[machine] = TimeoutError("no reply")
        self.now += seconds * any(isinstance(reply, TimeoutError) for reply in replies.values())
        return replies

    def hold(self, slices):
        self.happened["held by the coordinator"] += 1
        return Place("", list(slices))

    def fetch(self, wanted, seconds, machine="head"):
        reached = {
            "",
            *(name for name, own in self.replicas.items() if machine in (own, "head") or own not in self.cut_off),
        }
        found = {key: place.slices[n.start : n.stop] for key, (place, n) in wanted.items() if place.replica in reached}
        self.happened["lost"] += len(wanted) - len(found)
        self.fetched[machine] += sum(len(data) for slices in found.values() for data in slices)
        return found


@cache
def alone(problem, steps=STEPS):
    return World(replace(problem, check_share=0.0), 1, reducers=False).run(steps)


PROBLEMS = [
    Problem(),
    Problem(4, bits=4),
    Problem(6, "trimmed_mean", bits=1),
    Problem(5, "median", bits=8),
    Problem(2, sites=("a", "b")),
    Problem(3, "median", sites=("a", "b", "c")),
]


@pytest.mark.slow
@pytest.mark.parametrize("problem", PROBLEMS)
def test_the_commit_and_the_share_of_signal_are_the_same_for_any_number_of_reducers(problem):
    for machines in (2, 7):
        world = World(problem, machines, machines)
        assert world.run(2) == alone(problem, 2)
        assert world.happened["most reducers"] == machines and world.updates[1].commit.pace.samples
        assert not world.fetched["head"] and not world.warnings and not world.sum.warnings


def play(seed):
    rng = random.Random(seed)
    problem = replace(rng.choice(PROBLEMS), check_share=rng.choice([0.0, 1.0]), delay=rng.choice([0, 1]))
    faults = Faults(*(rng.choice([0.0, chance]) for chance in (0.15, 0.05, 0.1, 0.03)))
    world = World(problem, rng.randint(1, 5), seed, faults, guests=rng.choice([0, 0, 2]))
    assert world.run() == alone(problem), seed
    counters = world.state.counters
    assert not (counters.wrong_slopes or counters.undecided)
    assert not any("sampled" in text for text in world.sum.warnings), "no right sum is rejected"
    assert len(world.released) <= world.happened["malformed"]
    return world.happened + Counter(released=len(world.released), coordinator=world.fetched["head"])


@pytest.mark.slow
def test_reducers_and_replicas_die_at_any_moment_and_no_commit_changes():
    happened = sum(map(play, range(25)), Counter())
    faults = ["reducer_dies", "reducer_hangs", "lost", "released", "held by the coordinator", "coordinator"]
    assert all(happened[what] for what in [*faults, "Add by reducers", "Compare by reducers"]), happened


def test_each_reducer_fetches_its_share_of_each_pass_once():
    world = World(Problem(), 5)
    world.run(2)
    world.fetched.clear()
    world.run(3)
    with_gradient = 15
    assert sum(world.fetched.values()) == with_gradient * BLOCKS * 33
    assert max(world.fetched.values()) == with_gradient * 32 * 33


def test_reducers_compare_two_results_and_find_a_liar():
    world = World(Problem(check_share=1.0), 4)
    world.liars = {"m2"}
    (liar,) = (name for name, machine in world.replicas.items() if machine == "m2")
    world.kill = world.replicas.pop
    assert world.run(1) == alone(Problem(), 1)
    assert world.released == [liar] and world.happened["Compare by reducers"] and not world.fetched["head"]


@pytest.mark.slow
def test_the_coordinator_sums_for_a_while_if_machines_cannot_reach_each_other():
    world = World(Problem(), 3)
    world.cut_off = {"m0", "m1", "m2"}
    assert world.run(2) == alone(Problem(), 2)
    assert any("coordinator sums" in text for text in world.sum.warnings) and not world.reducers
    lost = world.happened["lost"]
    world.now += 3600
    assert world.run(3) == alone(Problem(), 3) and world.happened["lost"] == lost and not world.sum.cut
    world.cut_off = set()
    assert world.run() == alone(Problem()) and len(world.reducers) == 3 and world.happened["rests"] == 1


def test_a_machine_whose_reducers_keep_failing_is_left_out():
    world = World(Problem(), 3)
    call = world.call
    world.call = lambda order, shares, seconds: {**call(order, shares, seconds), "m1": RuntimeError("it has died")}
    assert world.run() == alone(Problem())
    assert len(world.sum.warnings) == 2 and set(world.reducers) == {"m0", "m2"}


def with_wrong_sums(problem, machines, field):
    """Return a world in which the reducers of some machines flip the lowest bits of a field of their sums."""
    world = World(problem, 3)
    call = world.call

    def spoiled(machine, reply):
        if machine not in machines or not isinstance(reply, MeanBlocks):
            return reply
        if field == "squares":
            return reply._replace(squares=np.nextafter(reply.squares, np.float32(np.inf)))
        return reply._replace(**{field: bytes(byte ^ 1 for byte in getattr(reply, field))})

    world.call = lambda *order: {machine: spoiled(machine, reply) for machine, reply in call(*order).items()}
    return world


@pytest.mark.parametrize(("problem", "field"), list(zip(PROBLEMS, 2 * ["packed", "scales", "squares"], strict=True)))
def test_a_wrong_sum_reaches_no_commit_and_only_its_reducer_is_blamed(problem, field):
    world = with_wrong_sums(problem, {"m1"}, field)
    assert world.run(1) == alone(problem, 1)
    assert world.sum.warnings and all("m1" in text for text in world.sum.warnings) and not world.released


def test_the_coordinator_sums_if_all_reducers_are_wrong():
    world = with_wrong_sums(Problem(), {"m0", "m1", "m2"}, "packed")
    assert world.run(2) == alone(Problem(), 2) and world.fetched["head"]


def test_slices_that_were_cut_for_other_reducers_give_the_same_commit():
    world = World(Problem(), 3)
    world.feed(m.Tick())
    results = [message(0, part) for part in range(8)]
    expected = Problem().settings().committer.commit(Step(0, 0.01), results)
    for part, borders in enumerate([(0, 150), (0, 1, 149, 150), (0, 48, 96, 150), tuple(range(0, 151, 10))]):
        cut = Cut(2, borders)
        sketches = results[part].sketches
        handle = cut.handle(0, sketches.targets, cut.summary(0, sketches), Place("", cut.slices(sketches)))
        results[part] = replace(results[part], sketches=handle)
    update = world.state.settings.committer.commit(Step(0, 0.01), results)
    assert (update.commit, update.signal_share) == (expected.commit, expected.signal_share)
    assert world.happened["Mean by reducers"] == 1


@pytest.mark.parametrize("change", [{"square": -1.0}, {"square": float("nan")}, {"scales": b""}, {"slopes": b"short"}])
def test_a_malformed_summary_stands_for_no_message(change):
    cut = Cut(2, (0, BLOCKS))
    assert cut.handle(0, 1, cut.summary(0, message(0, 0).sketches)._replace(**change), None) is None


def test_small_steps_and_a_single_machine_cost_no_process(monkeypatch):
    world = World(Problem(), 1)
    world.own = "m0"
    assert world.run(1) == alone(Problem(), 1) and not world.happened["reducers"]
    monkeypatch.undo()
    assert [most_reducers(64_000, 256), most_reducers(630_000, 2), most_reducers(630_000, 8)] == [0, 0, 9]
    assert most_reducers(10_800_000, 64) == 64


def test_no_machine_of_a_site_and_none_that_is_avoided_has_a_reducer():
    views = (
        NodeView("head", 0),
        NodeView("spare", 1),
        NodeView("north", 2, sites=("a",)),
        NodeView("south", 2, sites=("b",)),
    )
    with_sites, _ = rebalance(Membership(2, sites=("a", "b")), NodesSeen(views, 0.0), 0.0)
    assert len(with_sites.replicas) == 4 and summing_machines(with_sites) == {"head": 1, "spare": 1}
    plain, _ = rebalance(Membership(5), NodesSeen(views, 0.0), 0.0)
    assert summing_machines(plain) == {"spare": 1, "north": 2, "south": 2}
    assert "south" not in summing_machines(rebalance(plain, Avoid(("south",)), 1.0)[0])


class Leaving(World):
    """Some replicas are asked to leave just before they reply with a pass in slices."""

    def __init__(self, problem, machines, leavers):
        super().__init__(problem, machines)
        self.leavers = list(self.replicas)[:leavers]

    def _reply(self, name, item, cut, extent):
        if name in self.leavers and item.kind is Kind.PASS and cut is not None:
            self.feed(m.RemoveReplica(name))
        super()._reply(name, item, cut, extent)


@pytest.mark.slow
@pytest.mark.parametrize("problem", [Problem(), Problem(6, "median"), Problem(delay=1), Problem(check_share=1.0)])
def test_a_replica_that_is_asked_to_leave_stays_until_its_passes_are_committed(problem):
    world = Leaving(problem, 4, leavers=2)
    assert world.run() == alone(problem)
    assert sorted(world.released) == world.leavers
    assert not world.happened["lost"]


@pytest.mark.slow
def test_the_last_replicas_do_not_keep_their_successors_from_their_machines():
    world = Leaving(Problem(), 2, leavers=2)  # a successor starts only when a replica has ended
    assert world.run() == alone(Problem())
    assert sorted(world.released) == world.leavers
