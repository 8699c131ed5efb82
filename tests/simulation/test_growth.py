"""A batch that changes, through random schedules: each ends as the run that has the same sizes and no fault."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from actors.coordinator import opening
from actors.coordinator.ledger_end import read_end
from actors.membership.names import replica_name
from actors.protocol import state_machine
from actors.protocol.passes_per_step import Workforce
from tests.support.simulation import replica
from tests.support.simulation.clock import NEVER
from tests.support.simulation.faults import Faults
from tests.support.simulation.growth import MACHINES, GrowingSimulation, growing, with_any_faults, with_wrong_weights
from tests.support.simulation.requirements import InvariantError
from tests.support.simulation.scenarios import schedules

KINDS = [None, "replicas", "noise"]
rewound = state_machine._rewound


@pytest.mark.slow
@pytest.mark.parametrize("grow", KINDS)
def test_a_schedule_ends_in_the_ledger_of_its_sizes(grow):
    problem = growing(max_steps=55 if grow == "noise" else 12, grow=grow, later_sizes=() if grow else ((2, 5),))
    played = GrowingSimulation(0, problem, Faults(replicas=3, crash_every=100.0, takeover_every=100.0)).run()
    assert played.happened["growths"] and len(played.sizes) < problem.settings.max_steps


@pytest.mark.every(3)
@schedules(2, 20)
@pytest.mark.parametrize("grow", KINDS)
def test_many_schedules_end_in_the_ledger_of_their_sizes(grow, count):
    happened = sum((with_any_faults(seed, grow).run().happened for seed in range(count)), Counter())
    happened += sum((with_wrong_weights(seed, grow).run().happened for seed in range(count // 2)), Counter())
    expected = {"growths", "crashes", "takeovers", "power cuts", "finished: stopped", "rewinds", "stale", "snapshots"}
    assert happened["growths"]
    if count >= 20:
        assert expected <= set(+happened), expected - set(+happened)
        assert happened["shrinkings"] or grow == "noise"


def equally_fast(simulation):
    names = (replica_name(number, owner) for number in range(100) for owner in ("", "x", "y"))
    simulation.speeds = dict.fromkeys(names, 1.0)
    simulation.spread = 0.2
    return simulation


def with_steady_replicas(seed):
    """Return the sizes of a run whose coordinators are replaced, and which is resumed."""
    rng = random.Random(seed)
    problem = growing(sites=rng.choice(["", "xy"]), max_steps=40, grow="replicas")
    faults = Faults(replicas=3, shards=2, machines=MACHINES)
    faults = replace(faults, takeover_every=150.0, stop_every=rng.choice([NEVER, 200.0]))
    return equally_fast(GrowingSimulation(seed, problem, replace(faults, power_cut=0.005))).run()


@schedules(4, 10)
def test_takeovers_and_resumes_change_no_size(count):
    happened = Counter()
    for seed in range(count):
        played = with_steady_replicas(seed)
        assert set(played.sizes[1:]) == {6}, f"seed {seed}"
        happened += played.happened
    assert {"takeovers", "power cuts", "finished: stopped"} <= set(happened)


@pytest.mark.slow
def test_the_batch_goes_up_and_down_with_the_user_and_snapshots_go_by_progress():
    simulation = GrowingSimulation(0, growing(max_steps=100, grow="replicas"), Faults(replicas=2))
    simulation.speeds = {f"r{number}": 1.0 for number in range(8)}
    steps = []
    simulation.at(100.0, lambda: simulation.coordinator.scale(8))
    simulation.at(300.0, lambda: steps.append(simulation.coordinator.state.step))
    simulation.at(300.0, lambda: simulation.coordinator.scale(1))
    sizes = simulation.run().sizes
    (down,) = steps
    assert sizes[0] == 2 and sizes[down] == 8 and sizes[: down + 1] == sorted(sizes[: down + 1])
    assert set(sizes[down + 1 :]) == {2} and len(sizes) < 100
    assert simulation.happened["snapshots"] > len(sizes) // 5


@pytest.mark.release
def test_a_batch_that_limits_itself_stays_at_its_limit_through_takeovers():
    problem = growing(max_steps=300, grow="replicas", max_batch_size=None)
    simulation = equally_fast(GrowingSimulation(0, problem, Faults(replicas=6, takeover_every=300.0))).run()
    assert set(simulation.sizes[1:]) == {4} and simulation.happened["takeovers"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "name", "bug"),
    [
        (opening, "read_end", lambda ledger: read_end(ledger)._replace(pace=None)),
        (replica, "extent_of", lambda request: None),
        (state_machine, "_rewound", lambda state, event, now: rewound(state, replace(event, pace=state.pace), now)),
    ],
)
def test_a_planted_bug_is_found(place, name, bug, monkeypatch):
    monkeypatch.setattr(place, name, bug)
    with pytest.raises(InvariantError) as caught:
        for seed in range(20):
            with_wrong_weights(seed, None).run()
    assert "TypeError" not in str(caught.value)


@pytest.mark.slow
def test_a_resume_that_forgets_the_last_size_is_found(monkeypatch):
    monkeypatch.setattr(Workforce, "first_workers", lambda *_: {})
    assert set(with_steady_replicas(1).sizes[1:]) != {6}
