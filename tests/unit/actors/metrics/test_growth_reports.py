"""What a user sees of a batch that changes: progress, speed, time left, the noise scale, and the price of growth."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest
from prometheus_client import generate_latest

from actors.metrics.batch_report import with_batch_of
from actors.metrics.describe import first_estimate
from actors.metrics.exporter import Exporter
from actors.metrics.journal import Journal
from actors.metrics.noise import Sample, describe_noise, estimate
from actors.metrics.status import Progress
from actors.metrics.trackers import Trackers
from actors.protocol.member import Member
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from launch.terminal.view import facts, line
from tests.support.journal import CONFIG, record
from tests.support.simulation.model import spsa
from zoray.run.folder import RunFolder
from zoray.schema.plan import DirectionPlan, ExamplePlan, GroupPlan
from zoray.step.pacing.pace import Pacing, progress_at
from zoray.step.records import Kind

FIRST = ExamplePlan(batch_size=4, pass_size=2)
SHARE = 1 / 25
"""Share of signal in a pass of 2 examples, at a noise scale of 24 passes, or 48 examples."""


class Run:
    """A journal that is told of steps as the real pacing sizes them. A pass takes one second."""

    def __init__(self, path, max_steps=100, first=FIRST, private=False, trackers=CONFIG, **pacing):
        (path / "metrics").mkdir(parents=True)
        self.folder = RunFolder(path)
        self.pacing = Pacing(first, max_steps, **{"max_batch_size": 10**6} | pacing)
        self.private = private
        self.config = trackers
        self.committed = []
        self.start()

    def commits(self, first, stop):
        return iter(self.committed[first:stop])

    def start(self):
        """Begin with a new journal, as after a resume or a takeover."""
        steps = self.pacing.max_steps
        trackers = Trackers(self.config, self.folder)
        self.journal = Journal(self.folder, Exporter("r", "m", steps), steps, trackers, private=self.private)
        self.journal.ledger = self
        self.journal.begin(len(self.committed), "", tokens=10.0 * self.pacing.first.examples, trainable=1000)

    def step(self, count=1, replicas=2, share=SHARE, shards=1, sites=("",)):
        """Commit some steps, and return their seconds."""
        total = 0.0
        for _ in range(count):
            step = len(self.committed)
            stride = self.pacing.stride(step, self.pace, replicas * shards)
            passes = len(self.pacing.first.at(stride.sent_extent).passes)
            measured = share if passes * len(sites) > 1 else math.nan
            seconds = math.ceil(passes / (replicas * shards))
            told = record(step, opened=0.0, decided=seconds, durable=seconds, pacing=self.pacing)
            commit = told.update.commit
            if stride.is_recorded:
                commit = commit.with_pace(stride.end(measured, passes * len(sites)))
            self.committed.append(commit)
            everywhere = replicas * len(sites)
            told = replace(
                told, replicas=everywhere, processes=everywhere * shards, passes=dict.fromkeys(sites, passes)
            )
            self.journal.report(replace(told, update=replace(told.update, commit=commit, signal_share=measured)))
            self.pacing = replace(self.pacing, useful_size=self.journal.progress.useful_batch_size)
            total += seconds
        return total

    def finish(self, **keys):
        total = 0.0
        while progress_at(len(self.committed), self.pace) < self.pacing.max_steps:
            total += self.step(**keys)
        return total

    def metric(self, name, **labels):
        return self.journal.exporter.registry.get_sample_value(f"zoray_{name}", {"run": "r", **labels})

    def sizes(self):
        return [commit.pace.size if commit.pace else self.pacing.first.size for commit in self.committed]

    def changes(self):
        return [text for text in self.folder.log.read_text().splitlines() if "INFO" in text and "the batch" in text]

    @property
    def pace(self):
        return self.committed[-1].pace if self.committed else None

    @property
    def progress(self):
        return replace(self.journal.progress, activity="training")


def test_a_fixed_batch_shows_steps_as_its_progress(tmp_path):
    run = Run(tmp_path)
    run.step(3)
    assert run.progress.done is None and run.metric("progress_steps") == 3
    assert line(run.progress) == "step 3/100  loss 2.5000  1 s per step  0:01:37 left"
    assert not run.changes()


def test_work_and_speed_follow_the_batch(tmp_path):
    run = Run(tmp_path, grow="replicas")
    run.step(10)
    assert (run.progress.examples_per_second, run.progress.tokens_per_second) == (4, 40)
    run.step(replicas=8)
    assert (run.progress.examples_per_second, run.progress.tokens_per_second) == (16, 160)
    row = run.folder.last("steps")
    assert (row["batch_size"], row["passes"], row["examples"], row["tokens"]) == (16, 8, 56, 160)
    assert row["gain"] == pytest.approx(13 / 4) and row["progress"] == run.progress.done == pytest.approx(13.25)
    names = ("examples_total", "tokens_total", "step_examples", "step_passes", "committed_steps", "progress_steps")
    assert [run.metric(name) for name in names] == [56, 560, 16, 8, 11, row["progress"]]
    assert line(run.progress).startswith("step 11 (13%)") and "16 examples/s" in line(run.progress)
    (change,) = run.changes()
    assert all(fact in change for fact in ("step 10", "4 to 16", "3.25"))
    run.finish(replicas=8)
    assert run.progress.step < 40 and run.progress.done == run.metric("progress_steps") == 100
    assert run.progress.remaining == 0 and not run.progress.warnings


@pytest.mark.slow
@pytest.mark.parametrize("counts_examples", [False, True])
@pytest.mark.parametrize("replicas", [1, 2, 16])
@pytest.mark.parametrize("after", [12, 22, 28])
def test_the_time_left_is_what_the_schedule_then_takes(tmp_path, counts_examples, replicas, after):
    run = Run(tmp_path, later_sizes=((20, 16), (25, 2), (27, 24), (90, 4)), counts_examples=counts_examples)
    run.step(after, replicas)
    remaining = run.progress.remaining
    next_step = run.metric("next_step_seconds")
    seconds = run.step(replicas=replicas)
    assert seconds == next_step
    last_step = math.ceil(12 / replicas)  # an epoch's is cut, and a step of one pass measures no gain
    assert seconds + run.finish(replicas=replicas) == pytest.approx(remaining, abs=last_step)


def test_the_first_estimate_knows_the_schedule():
    pacing = Pacing(DirectionPlan(2), 100, later_sizes=((20, 8),))
    settings = Settings(max_steps=100, committer=spsa(2), learning_rate=lambda step: 0.5, pacing=pacing)
    members = {f"r{number}": Member(held=0) for number in range(8)}
    state = replace(initial_state(settings, 0, bytes(32)), members=members, durations={Kind.PASS: (0.5,) * 9})
    assert first_estimate(state, Progress(0, 100)) == 0.5 * (20 + 80 / 4)


def test_a_resume_and_a_rollback_go_on_from_the_ledger(tmp_path):
    run = Run(tmp_path, later_sizes=((32, 16),))
    run.step(35)
    before = run.progress
    run.folder.forget("steps", 33)  # a crash between a commit and its row
    run.start()
    assert run.progress.done == run.metric("progress_steps") == before.done
    assert describe_noise(run.progress) == describe_noise(before) != ""
    run.step()
    assert run.progress.useful_replicas == 24 and len(run.changes()) == 1
    del run.committed[5:]
    run.journal.rewind(5)
    assert (run.progress.done, run.progress.batch_size, run.progress.noise_scale) == (None, 4, None)
    assert run.metric("progress_steps") == 5 and run.metric("useful_replicas", bound="about") is None
    run.step(28)
    assert len(run.changes()) == 2


def test_a_batch_that_keeps_changing_does_not_flood_the_log(tmp_path):
    run = Run(tmp_path, max_steps=1000, grow="replicas")
    for step in range(40):
        run.step(replicas=3 + step % 2)
    run.step(20, replicas=6)
    assert len(run.changes()) == 6 and "step 40: the batch grows from 8 to 12" in run.changes()[-1]


def test_one_example_is_no_plural(tmp_path):
    run = Run(tmp_path, first=ExamplePlan(batch_size=1, pass_size=1), grow="replicas")
    run.step(3, replicas=2)
    run.step(3, replicas=1)
    assert run.changes()[-1].count("1 example") == 2 and "1 examples" not in "".join(run.changes())


def test_directions_that_share_examples_grow_in_directions(tmp_path):
    run = Run(tmp_path, first=GroupPlan(directions=16, directions_per_pass=8, batch_size=2), grow="replicas")
    run.step(2, replicas=5)
    (change,) = run.changes()
    assert "from 16 to 40 directions" in change and "examples" not in change
    assert run.progress.distinct_examples == 10


def test_the_rest_of_an_epoch_is_no_change(tmp_path):
    run = Run(tmp_path, max_steps=21, later_sizes=((2, 8),), counts_examples=True)
    run.finish()
    assert run.progress.batch_size == 4 and len(run.changes()) == 1


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({}, "about 24 replicas: its critical batch size (noise scale) is about 48 examples"),
        ({"shards": 4}, "about 6 replicas: its critical batch size (noise scale) is about 48 examples"),
        (
            {"sites": ("north", "south")},
            "about 12 replicas at each site: its critical batch size (noise scale) is about 24 examples",
        ),
        ({"share": 0.0}, "at least 9 replicas: its critical batch size (noise scale) is at least 18 examples"),
        ({"share": 1.0}, "about 1 replica:"),
    ],
)
def test_the_noise_scale_is_told_in_replicas_once_it_is_known(tmp_path, keys, text):
    run = Run(tmp_path)
    run.step(3, **keys)
    assert describe_noise(run.progress) == "" and "noise_scale" not in run.folder.last("steps")
    run.step(7 if text.startswith("at least") else 27, **keys)
    assert text in dict(facts(run.progress))["scaling"]
    assert text in describe_noise(with_batch_of(Progress(run.progress.step, 100), run.folder.last("steps")))
    bound = "about" if text.startswith("about") else "at least"
    assert run.metric("useful_replicas", bound=bound) == run.progress.useful_replicas


def test_a_noise_scale_that_rises_is_told_as_a_range_until_it_is_steady(tmp_path):
    run = Run(tmp_path)
    for passes in (1, 2, 5):
        run.step(9, share=1 / (1 + passes))
        assert describe_noise(run.progress) == ""
    run.step(9, share=1 / 6)
    assert "can use 1 to 5 replicas" in describe_noise(run.progress)
    run.step(30, share=1 / 6)
    assert "can use about 5 replicas" in describe_noise(run.progress)


@pytest.mark.parametrize(
    ("keys", "size", "cause"),
    [
        ({"max_steps": 100}, 4, "too few steps"),
        ({"max_steps": 450}, 12, "too few steps"),
        ({"max_steps": 9000}, 56, "noise scale"),
        ({"max_steps": 9000, "counts_examples": True}, 16, "noise scale"),
        ({"max_steps": 9000, "first": DirectionPlan(4, 2), "assumed_noise_scale": 32.0}, 40, "noise scale"),
    ],
)
def test_a_batch_limits_itself_and_the_status_says_why(tmp_path, keys, size, cause):
    run = Run(tmp_path, grow="replicas", max_batch_size=None, **keys)
    run.step(12, replicas=64)
    assert max(run.sizes()) == run.sizes()[-1] == size and not run.progress.warnings
    limit = dict(facts(run.progress))["batch limit"]
    assert f"stops at {size} examples" in limit and cause in limit


@pytest.mark.parametrize("limit", [8, 96])
def test_a_written_limit_holds_below_and_above_that(tmp_path, limit):
    run = Run(tmp_path, 450, grow="replicas", max_batch_size=limit)
    run.step(12, replicas=64)
    assert set(run.sizes()[1:]) == {limit} and "batch limit" not in dict(facts(run.progress))


def test_the_limit_follows_the_noise_scale_but_not_its_scatter_and_outlasts_a_resume(tmp_path):
    run = Run(tmp_path, 100_000, grow="replicas", max_batch_size=None)
    chance = random.Random(0)
    for _ in range(80):
        run.step(replicas=512, share=chance.gauss(SHARE, 0.01))
    assert run.sizes()[1] == 8 and len(set(run.sizes()[20:])) == 1
    run.start()
    assert run.progress.useful_batch_size == run.sizes()[-1]
    run.step(50, replicas=512, share=0.2)
    assert 16 <= run.sizes()[-1] <= 20  # at a noise scale of 8 examples


@pytest.mark.parametrize("share", [0.0, 0.03])
def test_spsa_measures_no_noise_scale_and_so_advises_no_replicas(tmp_path, share):
    run = Run(tmp_path, first=DirectionPlan(8, 2, batch_size=2))
    run.step(12, share=share)
    assert describe_noise(run.progress) == ""
    assert not run.folder.last("steps").keys() & {"noise_scale", "useful_replicas"}
    assert run.folder.last("steps")["signal_share"] == share


@pytest.mark.parametrize(("share", "spread"), [(0.0, 0.35), (0.05, 0.35), (0.3, 0.35), (0.04, 0.05)])
def test_noisy_samples_rarely_mislead(share, spread):
    chance = random.Random(0)
    truth = (1 - share) / share if share else math.inf
    wrong = 0
    for _ in range(200):
        scale = estimate([Sample(chance.gauss(share, spread), 1) for _ in range(chance.randint(10, 50))])
        wrong += scale.passes > truth if scale.is_lower_bound else not truth / 2.5 < scale.passes < truth * 2.5
    assert wrong <= 12


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pacing", "replicas", "parts"),
    [
        ({"grow": "replicas", "counts_examples": True}, 8, None),
        ({"grow": "replicas", "counts_examples": True}, 24, ["6.5 steps of 4", "less", "8 replicas", "_size=16"]),
        ({"later_sizes": ((10, 48),), "counts_examples": True}, 2, ["learned less", "batch_size within 16"]),
        ({"grow": "replicas"}, 20, None),
        ({"grow": "replicas"}, 48, ["buy little", "1.20 times", "24 replicas", "max_batch_size=48"]),
        ({"first": ExamplePlan(96, 2)}, 48, None),
    ],
)
def test_the_price_of_growth_is_told_once(tmp_path, pacing, replicas, parts):
    run = Run(tmp_path, max_steps=200, **pacing)
    run.step(10)
    run.finish(replicas=replicas)
    told = [text for text in run.progress.warnings if "noise scale" in text]
    assert len(told) == bool(parts)
    assert all(part in told[0] for part in parts or ())


@pytest.mark.parametrize(("before", "is_warned"), [(10, True), (90, False)])
def test_a_handful_of_steps_is_told_unless_the_run_is_nearly_over(tmp_path, before, is_warned):
    run = Run(tmp_path, grow="replicas")
    run.step(before, share=0.0)
    run.finish(replicas=40, share=0.0)
    told = [text for text in run.progress.warnings if "about 5 steps left" in text and "max_batch_size=18" in text]
    assert len(told) == len(run.progress.warnings) == is_warned


@pytest.mark.parametrize(("replicas", "is_warned"), [(6, False), (16, True)])
def test_a_dozen_steps_are_told_if_each_stands_for_many(tmp_path, replicas, is_warned):
    run = Run(tmp_path, grow="replicas")
    run.step(1, share=0.0)
    run.finish(replicas=replicas, share=0.0)
    assert any("steps left" in text for text in run.progress.warnings) == is_warned


def test_a_private_run_tells_its_batch_and_nothing_measured(tmp_path):
    def outputs(name, **keys):
        run = Run(tmp_path / name, private=True)
        run.step(12, **keys)
        row = {**run.folder.last("steps"), "commit_seconds": 0}
        metrics = generate_latest(run.journal.exporter.registry).decode().splitlines()
        assert run.progress.batch_size == 4 and run.progress.examples_per_second == 0
        assert run.metric("next_step_seconds") is None
        return repr(row), repr(run.progress), [text for text in metrics if "noise" in text or "useful" in text]

    assert outputs("a", share=0.5) == outputs("b", share=0.01)


@pytest.mark.slow
def test_trackers_get_the_batch_and_the_progress(tmp_path):
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    config = CONFIG.model_copy(update={"report_to": "tensorboard"})
    run = Run(tmp_path, grow="replicas", trackers=config)
    run.step(10)
    run.step(10, replicas=8)
    run.journal.close()
    events = accumulator.EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    tags = ("train/batch_size", "train/examples_per_second", "train/progress", "cluster/useful_replicas")
    curves = [[round(event.value, 3) for event in events.Scalars(tag)] for tag in tags]
    assert curves == [[4, 16], [4, 16], [10, 42.5], [24, 24]]
