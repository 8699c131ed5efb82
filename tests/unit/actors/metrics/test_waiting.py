"""The share of waiting, its advice, and the other times of a run whose steps overlap."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import cycle, islice, pairwise

import pytest
from prometheus_client import generate_latest

from actors.metrics.exporter import Exporter
from actors.metrics.journal import Journal
from actors.metrics.trackers import Trackers
from actors.metrics.waiting import Delay
from actors.protocol.messages import Counters
from launch.stored.summary import stored_status
from launch.terminal.view import facts
from launch.watching.status import show_end
from tests.support.journal import CONFIG, EVALUATION, record
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig

STEPS = 1000


class Run:
    """A journal whose steps follow each other on one clock. A pass takes two seconds."""

    def __init__(self, path, delay=0, can_rise=True, private=False):
        (path / "metrics").mkdir(parents=True)
        folder = RunFolder(path)
        self.journal = Journal(folder, Exporter("r", "m", STEPS), STEPS, Trackers(CONFIG, folder), private=private)
        self.journal.begin(0, "", 1.0, delay=Delay(delay, can_rise))
        self.now = 0.0
        self.counters = Counters()

    def steps(self, durations, replicas=4, shards=1, passes=4, evaluating=0.0, **keys):
        """Commit a step for each duration, of which the commit takes 1/8 s. Return the progress."""
        for seconds in durations:
            opened = self.now + evaluating
            self.now = opened + seconds
            times = {"opened": opened, "decided": self.now - 0.125, "durable": self.now}
            times |= {"probe_seconds": 1.5 * passes, "apply_seconds": 0.5 * passes}
            sizes = {"replicas": replicas, "processes": replicas * shards, "passes": {"": passes}}
            others = {"counters": self.counters, "evaluation": EVALUATION if evaluating else None}
            self.journal.report(record(self.journal.progress.step, **times | sizes | others | keys))
        return self.journal.progress

    def metric(self, name, **labels):
        return self.journal.exporter.registry.get_sample_value(f"zoray_{name}", {"run": "r", **labels})


@pytest.mark.parametrize(
    ("delay", "can_rise", "seconds", "waiting", "advised"),
    [(0, True, 4.0, 0.5, 1), (0, True, 2.25, 1 / 9, 0), (0, False, 4.0, 0.5, 0), (1, True, 4.0, 0.5, 2)],
)
def test_a_delay_is_advised_to_a_run_that_waits_and_can_have_it(
    delay, can_rise, seconds, waiting, advised, tmp_path, capsys
):
    run = Run(tmp_path, delay, can_rise)
    assert run.steps([60.0, seconds]).waiting is None and run.metric("waiting_ratio") is None
    progress = run.steps([seconds] * 6)
    assert progress.waiting == run.metric("waiting_ratio") == pytest.approx(waiting, abs=1e-3)
    assert progress.advised_delay == run.metric("advised_delay") == advised
    text = dict(facts(progress))["waiting"]
    assert f"{waiting:.0%}" in text and (f"delay: {advised}" in text) == ("delay" in text) == bool(advised)
    show_end(run.journal.folder, stored_status(run.journal.folder))
    assert (text in " ".join(capsys.readouterr().out.split())) == ("docs/scaling.md" in text), "only with advice"


@pytest.mark.parametrize(("replicas", "delay", "is_told"), [(5, 0, True), (3, 0, False), (5, 1, False)])
def test_the_status_says_what_uneven_shares_cost(replicas, delay, is_told, tmp_path):
    text = dict(facts(Run(tmp_path, delay).steps([4.0], replicas=replicas, passes=6))).get("uneven shares")
    assert "40%" in text if is_told else text is None


@pytest.mark.parametrize(
    ("sizes", "seconds", "is_advised"),
    [
        ({"replicas": 8}, 2.125, False),
        ({"replicas": 1, "shards": 8}, 2.125, False),
        ({"replicas": 1, "shards": 4, "passes": 6}, 4.125, False),  # the second round is half empty
        ({"replicas": 4, "passes": 6}, 4.125, True),  # the next step's passes would fill it
        ({"replicas": 5}, 4.0, True),  # those that have a pass wait too
    ],
)
def test_no_delay_is_advised_for_a_lack_of_passes(sizes, seconds, is_advised, tmp_path):
    progress = Run(tmp_path).steps([seconds] * 6, **sizes)
    assert progress.waiting > 0.25
    assert (progress.advised_delay, progress.lacks_passes) == (is_advised, not is_advised)


@pytest.mark.parametrize("delay", [0, 1, 2])
def test_other_work_and_faults_are_no_waiting(delay, tmp_path):
    run = Run(tmp_path, delay)
    run.steps([2.5] * 10)
    ran_ahead = [0.125] * delay + [2.5] * (delay + 1)
    for keys in ({"evaluating": 30.0}, {"has_snapshot": True}):
        run.steps([9.0], **keys)
        run.steps(ran_ahead)
    for counter in ("checks", "lost", "overdue", "failed", "rewinds"):
        run.counters = replace(run.counters, **{counter: 1})
        run.steps([9.0, *ran_ahead])
    assert run.journal.progress.waiting == pytest.approx(0.2)


def test_the_share_is_of_the_present_replicas(tmp_path):
    run = Run(tmp_path)
    run.steps([4.0] * 6)
    assert run.steps([9.0], replicas=2).waiting is None and run.metric("advised_delay") is None
    assert run.steps([5.0] * 5, replicas=2).waiting == 0.2


def test_an_outage_is_waiting_that_no_delay_would_shorten(tmp_path):
    progress = Run(tmp_path).steps([2.125] * 6 + [600.0])
    assert progress.waiting > 0.9 and not progress.advised_delay and not progress.lacks_passes


@pytest.mark.parametrize("pattern", [(4.875, 0.125), (7.25, 0.125, 0.125), (39.875, 0.125)])
def test_steps_of_no_duration_leave_the_speed_and_the_time_left_right(pattern, tmp_path):
    run = Run(tmp_path, delay=len(pattern) - 1)
    mean = sum(pattern) / len(pattern)
    run.steps(pattern)
    for seconds in islice(cycle(pattern), 12):
        progress = run.steps([seconds])
        assert progress.remaining == pytest.approx(mean * (STEPS - progress.step), rel=0.25)
        assert run.journal.folder.last("steps")["seconds"] == mean
    assert progress.waiting == pytest.approx(1 - 2 / mean, abs=1e-3)


def test_the_phases_add_up_although_steps_are_shorter_than_their_passes(tmp_path):
    run = Run(tmp_path, delay=1)
    rng = random.Random(0)
    lateness = [rng.uniform(0, 2) for _ in range(51)]
    progress = run.steps(2.125 + after - before for before, after in pairwise(lateness))
    probe, commit, wait = (run.metric("step_phase_seconds_total", phase=name) for name in ("probe", "commit", "wait"))
    assert probe + commit + wait == pytest.approx(run.now, rel=0.02)
    assert probe == pytest.approx(50 * 2.0, rel=0.02)
    assert progress.waiting == pytest.approx(1 - 2 / 2.125, abs=0.02)
    assert run.metric("ledger_append_seconds_sum") == pytest.approx(50 * 0.125)


def test_passes_that_ran_beside_an_evaluation_count_for_the_time_left(tmp_path):
    progress = Run(tmp_path).steps([0.125] * 3, evaluating=30.0)
    assert progress.remaining == 2.0 * (STEPS - 3)


def test_a_private_run_with_a_delay_tells_nothing_of_its_passes(tmp_path):
    def outputs(seconds):
        run = Run(tmp_path / str(seconds), delay=1, private=True)
        progress = run.steps([seconds, 0.125] * 6, epsilons=(0.1,))
        metrics = generate_latest(run.journal.exporter.registry).decode().splitlines()
        table = (run.journal.folder.path / "metrics/steps.jsonl").read_text()
        return repr(progress), table, [line for line in metrics if "memory" not in line and "timestamp" not in line]

    assert outputs(1.0) == outputs(16.0)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, Delay(0, True)),
        ({"delay": 1}, Delay(1, True)),
        ({"delay": 2}, Delay(2, False)),
        ({"trainable": "full"}, Delay(0, False)),
    ],
)
def test_the_configuration_says_whether_the_delay_can_rise(keys, expected):
    of_adapter = {"model": "m", "task": {"kind": "causal_lm", "train": "t.jsonl"}, "trainable": "lora"}
    keys = keys | {"method": "curvature"}
    assert Delay.of(RunConfig.model_validate(of_adapter | {"max_steps": 1} | keys)) == expected
