"""The metrics of a run: the documented names, and what steps, faults and replicas make of their values."""

from __future__ import annotations

import math
import re
from dataclasses import replace

import pytest

from actors.membership.roster import Membership, Placement, ReplicaPhase
from actors.metrics.exporter import Exporter
from actors.metrics.status import Split
from actors.protocol.member import Member
from actors.protocol.messages import Counters
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from tests.support.journal import record
from tests.support.paths import ROOT
from tests.support.simulation.model import spsa
from zoray.ledger.evaluation import REWARD, Evaluation

MEMBERS = Membership(2)
STATE = initial_state(Settings(max_steps=7, committer=spsa(2), learning_rate=lambda step: 0.5), 0, bytes(32))
PAGE = ROOT / "docs" / "metrics.md"


@pytest.fixture
def exporter(monkeypatch: pytest.MonkeyPatch) -> Exporter:
    monkeypatch.setattr("actors.metrics.exporter._REPLICA_INTERVAL", 0.0)
    return Exporter("r", "m", 7)


def value(exporter: Exporter, name: str, **labels: str) -> float | None:
    return exporter.registry.get_sample_value(f"zoray_{name}", {"run": "r", **labels})


def test_the_names_are_those_of_the_documentation(exporter: Exporter) -> None:
    documented = {
        name
        for row in re.findall(r"^\| (`zoray_\w+`.*?) \|", PAGE.read_text(), re.MULTILINE)
        for name in re.findall(r"zoray_\w+", row)
    }
    families = list(exporter.registry.collect())
    assert {each.name + "_total" * (each.type == "counter") for each in families} == documented
    assert all(sample.labels["run"] == "r" for each in families for sample in each.samples)


def test_a_step(exporter: Exporter) -> None:
    exporter.begin(4)
    assert (value(exporter, "committed_steps"), value(exporter, "max_steps")) == (4, 7)
    names = ("loss", "eval_loss", "learning_rate", "projected_gradient_rms", "gradient_noise_ratio", "step_factor")
    # A loss of 0 would be the best there ever was.
    assert [value(exporter, name) for name in names] == [None] * len(names)
    row = {
        "loss": 2.5,
        "learning_rate": 0.5,
        "gradient_rms": 3.0,
        "gradient_noise": 0.1,
        "step_factor": 1.0,
        "tokens": 80.0,
        "directions": 2,
        "nonfinite": 1,
    }
    for step in (4, 5):
        exporter.committed(record(step), Split(2.0, 1.5, 0.25, 0.25), row, trainable=1000)
    assert (value(exporter, "committed_steps"), value(exporter, "loss")) == (6, 2.5)
    assert value(exporter, "projected_gradient_rms") == 3.0
    assert (value(exporter, "step_duration_seconds_sum"), value(exporter, "ledger_append_seconds_count")) == (4.0, 2)
    assert value(exporter, "step_phase_seconds_total", phase="probe") == 3.0
    totals = ("tokens_total", "directions_total", "nonfinite_directions_total", "skipped_steps_total")
    assert [value(exporter, name) for name in totals] == [160, 4, 2, 0]
    # Two bytes per weight, step and replica.
    assert value(exporter, "data_parallel_bytes_total") == 2 * 1000 * 2 * 2


def test_faults_are_counted_once(exporter: Exporter) -> None:
    for counters in (Counters(lost=1), Counters(lost=1), Counters(lost=3, late=1)):
        exporter.update(MEMBERS, replace(STATE, counters=counters))
    assert [value(exporter, "faults_total", kind=kind) for kind in ("lost", "late", "diverged")] == [3, 1, 0]


def test_a_run_on_rewards_has_no_loss(exporter: Exporter) -> None:
    exporter.evaluated(Evaluation(-4.0, math.nan, 8, 0, 0.0), REWARD)
    assert (value(exporter, "eval_loss"), value(exporter, "eval_reward")) == (None, 0.5)


def test_an_accuracy_of_zero_shows_only_after_a_higher_one(exporter: Exporter) -> None:
    for correct, shown in ((0, None), (2, 0.25), (0, 0.0)):
        exporter.evaluated(Evaluation(4.0, math.nan, 8, correct))
        assert (value(exporter, "eval_accuracy_ratio"), value(exporter, "eval_score")) == (shown, None)


def test_bytes_and_evaluations(exporter: Exporter) -> None:
    exporter.exchanged(15, 0)
    exporter.exchanged(15, 31)
    exporter.evaluated(Evaluation(10.0, math.nan, 8, 6, 4.0))
    assert [value(exporter, "exchanged_bytes_total", flow=flow) for flow in ("sent", "received")] == [30, 31]
    assert [value(exporter, f"eval_{name}") for name in ("loss", "accuracy_ratio", "score")] == [1.25, 0.75, 0.5]


def test_replicas_are_those_there_are(exporter: Exporter) -> None:
    phases = {"r0": ReplicaPhase.ACTIVE, "r1": ReplicaPhase.ACTIVE, "r2": ReplicaPhase.STARTING}
    members = replace(MEMBERS, replicas={name: Placement("n", phase, 0.0, 0.0) for name, phase in phases.items()})
    state = replace(STATE, step=5, members={"r0": Member(held=5), "r1": Member(held=2)})
    for name in state.members:
        exporter.memory(name, {"resident": 100, "peak": 200})
    exporter.update(members, state)
    assert [value(exporter, "replicas", state=phase) for phase in ("active", "starting", "leaving")] == [2, 1, 0]
    assert value(exporter, "target_replicas") == 2
    assert [value(exporter, "replica_lag_steps", replica=name) for name in ("r0", "r1")] == [0, 3]
    assert value(exporter, "replica_memory_bytes", replica="r1", kind="peak") == 200
    exporter.update(members, replace(state, members={"r1": Member(held=5)}))
    assert [value(exporter, "replica_lag_steps", replica=name) for name in ("r0", "r1")] == [None, 0]
    assert value(exporter, "replica_memory_bytes", replica="r0", kind="peak") is None


def test_what_becomes_of_replicas_is_counted_from_0(exporter: Exporter) -> None:
    for event in ("started", "started", "lost"):
        exporter.changed(event)
    events = ("started", "joined", "left", "lost")
    assert [value(exporter, "replica_events_total", event=event) for event in events] == [2, 0, 0, 1]


def test_each_shard_counts_for_its_own_host(exporter: Exporter) -> None:
    place = Placement("a", ReplicaPhase.ACTIVE, 0.0, 0.0, others=("b", "a"))
    exporter.memory("r0", {"resident": 7}, [{"resident": size} for size in (1, 2, 4)])
    assert value(exporter, "run_state", state="starting") == 1
    exporter.update(replace(MEMBERS, replicas={"r0": place}), STATE)
    assert [value(exporter, "host_memory_bytes", host=host, kind="resident") for host in "ab"] == [5, 2]
    assert [value(exporter, "run_state", state=state) for state in ("starting", "running")] == [None, 1]
