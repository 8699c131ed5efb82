"""The journal: a step goes into the tables, the log and the progress, and a resumed run goes on where it was."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from actors.metrics.describe import first_estimate
from actors.metrics.journal import Journal
from actors.metrics.status import Progress
from actors.protocol.member import Member
from actors.protocol.messages import Finish
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from tests.support.journal import EVALUATION, journal_of, record
from tests.support.simulation.model import spsa
from zoray.ledger.evaluation import Evaluation
from zoray.step.records import Kind
from zoray.step.rollouts.statistics import CompletionSums


@pytest.fixture
def journal(tmp_path: Path) -> Journal:
    made = journal_of(tmp_path)
    made.begin(0, "http://here/metrics", 64.0, 100, 50)
    return made


def test_a_step(journal: Journal) -> None:
    journal.exchanged(sent=15)
    journal.exchanged(received=31)
    journal.report(record(0))
    (row,) = journal.folder.rows("steps")
    assert (row["step"], row["loss"], row["replicas"], row["tokens"]) == (0, 2.5, 2, 64.0)
    assert (row["sent"], row["received"]) == (15, 31)
    assert row["gradient_rms"] == pytest.approx(math.sqrt(12.5))
    assert row["gradient_noise"] == pytest.approx(1 / 12.5)
    assert (row["seconds"], row["probe_seconds"], row["commit_seconds"], row["wait_seconds"]) == (2.0, 1.5, 0.5, 0.0)
    progress = journal.progress
    assert (progress.step, progress.loss, progress.tokens_per_second) == (1, 2.5, 32.0)
    assert (progress.weights, progress.trainable) == (100, 50)


def test_time_left_is_that_of_recent_steps_without_evaluations(journal: Journal) -> None:
    journal.report(record(0))
    assert journal.progress.remaining is None, "the first step may take much longer than others"
    journal.report(record(1, durable=14.0, evaluation=EVALUATION))
    assert journal.progress.split.total == 4.0
    assert journal.progress.remaining == 8 * 4.0


def test_shorter_steps_are_told_once(journal: Journal) -> None:
    for step, factor in enumerate((1.0, 0.5, 0.5)):
        told = record(step)
        assert told.update is not None
        journal.report(replace(told, update=replace(told.update, step_factor=factor)))
    (warning,) = journal.progress.warnings
    assert "step 2:" in warning and "0.5" in warning
    assert "WARNING step 2" in journal.folder.log.read_text()


def test_evaluations_and_digests(journal: Journal) -> None:
    journal.report(record(0, evaluation=EVALUATION, digest=0xAB))
    journal.report(record(5, update=None, evaluation=Evaluation(10.0, 12.0, 10, 9)))
    rows = list(journal.folder.rows("evaluations"))
    assert [(row["step"], row["loss"], row["correct"]) for row in rows] == [(0, 2.0, 4), (5, 1.0, 9)]
    assert journal.progress.first == EVALUATION
    assert journal.progress.last is not None and journal.progress.last.loss == 1.0
    # What comes after the last commit is no step.
    assert journal.progress.step == 1
    assert list(journal.folder.rows("digests")) == [{"step": 0, "digest": "00000000000000ab"}]


def test_each_site_has_its_part_of_an_evaluation(journal: Journal) -> None:
    journal.note_held_out("north", "abc")
    journal.report(record(0, evaluation=EVALUATION, site_evaluations={"north": EVALUATION}))
    (row,) = journal.folder.rows("evaluations")
    assert (row["data"], row["sites"]["north"]["loss"]) == ("north:abc", 2.0)
    assert journal.exporter.registry.get_sample_value("zoray_site_eval_loss", {"run": "r", "site": "north"}) == 2.0


def test_a_direction_without_a_finite_slope_does_not_count(journal: Journal) -> None:
    journal.report(record(0, slopes=(3.0, math.nan)))
    (row,) = journal.folder.rows("steps")
    assert (row["gradient_rms"], row["nonfinite"]) == (3.0, 1)


def test_steps_that_are_computed_again_are_forgotten(journal: Journal) -> None:
    for step in range(6):
        journal.report(record(step, digest=step, evaluation=EVALUATION if step in (2, 4) else None))
    journal.rewind(3)
    assert journal.progress.step == 3
    steps = {
        table: [row["step"] for row in journal.folder.rows(table)] for table in ("steps", "evaluations", "digests")
    }
    # The digest of step 3 is that of the weights after the commits 0 to 2.
    assert steps == {"steps": [0, 1, 2], "evaluations": [2], "digests": [0, 1, 2, 3]}


def test_a_resumed_run_knows_its_evaluations_and_says_how_it_ended(tmp_path: Path, journal: Journal) -> None:
    for step, total in ((0, 30.0), (2, 20.0), (4, 10.0)):
        journal.report(record(step, update=None, evaluation=Evaluation(total, 100.0, 10, 0)))
    again = journal_of(tmp_path)
    again.begin(3, "", 32.0)
    assert again.progress.first is not None and again.progress.first.loss == 3.0
    assert again.progress.last is not None and again.progress.last.loss == 2.0
    again.finish(Finish("done", 10, "all steps are committed"))
    assert again.folder.log.read_text().count("done: all steps are committed") == 1


def test_backward_passes_that_are_left_out_are_counted_and_named(journal: Journal) -> None:
    whole = record(0, slopes=(1.0,) * 8)
    assert whole.update is not None
    journal.report(replace(whole, update=replace(whole.update, share_left_out=0.25)))
    (row,) = journal.folder.rows("steps")
    assert row["nonfinite"] == 2 and "25%" in journal.progress.warnings[-1]


def test_a_step_that_waited_for_a_replica_does_not_lengthen_the_time_left(journal: Journal) -> None:
    for step, seconds in enumerate((30.0, 2.0, 2.0, 780.0, 2.0)):
        journal.report(record(step, durable=10.0 + seconds))
    assert journal.progress.remaining == 5 * 2.0


def test_the_time_left_follows_the_number_of_replicas(journal: Journal) -> None:
    steps = [(1, 6.0)] * 4 + [(3, 4.0), (3, 2.0)]
    for step, (processes, seconds) in enumerate(steps):
        journal.report(record(step, processes=processes, durable=10.0 + seconds))
    assert journal.progress.remaining == 4 * 2.0
    journal.report(record(6, processes=1, durable=10.0 + 300.0))  # all died, and one came back
    assert journal.progress.remaining == 3 * 2.0
    journal.report(record(7, processes=1, durable=10.0 + 6.0))
    assert journal.progress.remaining == 2 * 6.0


def test_the_first_estimate_leaves_out_the_pass_that_warms_a_replica_up() -> None:
    settings = Settings(max_steps=100, committer=spsa(2), learning_rate=lambda step: 0.5)
    state = replace(initial_state(settings, 0, bytes(32)), members={"r0": Member(held=0)})
    passes = 100 * len(settings.committer.passes)
    estimates = [
        first_estimate(replace(state, durations={Kind.PASS: seconds}), Progress(0, 100))
        for seconds in ((9.0,), (9.0, 0.5))
    ]
    assert estimates == [None, 0.5 * passes]


def test_goodput_loses_starts_rollbacks_and_takeovers_but_not_a_pause(tmp_path, monkeypatch):
    now = 0.0
    clock = SimpleNamespace(time=lambda: now, monotonic=lambda: now)
    monkeypatch.setattr("actors.metrics.figures.time", clock)
    monkeypatch.setattr("actors.metrics.journal.time", clock)

    def coordinator(step, after, takeover=False):
        nonlocal now
        journal = journal_of(tmp_path)
        journal.count_processes(2)
        if takeover:
            journal.carry_on_counting()
        now += after
        journal.begin(step, "", 1.0)
        return journal

    def commit(journal, step, expected):
        nonlocal now
        now += 2.0
        journal.report(record(step))
        exported = journal.exporter.registry.get_sample_value("zoray_goodput_ratio", {"run": "r"})
        assert exported == journal.progress.goodput == pytest.approx(expected, abs=1e-4)

    first = coordinator(0, after=100.0)
    commit(first, 0, 3 / 4)
    first.count_processes(3)
    commit(first, 1, 6 / 10)
    first.rewind(1)
    commit(first, 1, 6 / 16)
    commit(coordinator(2, after=5.0, takeover=True), 2, 9 / 30)
    commit(coordinator(3, after=1000.0), 3, 12 / 34)


def test_evolution_strategies_report_their_share_of_zero_slopes(journal):
    journal.report(record(0, slopes=(0.0, 1.0)))  # a run on a loss
    assert not journal.progress.completions
    sums = CompletionSums()
    sums.count_texts(["yes", "no"])
    journal.report(record(1, slopes=(0.0, 2.0, math.nan, -0.0, 0.0), statistics=(sums.numbers(),)))
    assert journal.progress.completions["no_signal_share"] == 0.75
    assert journal.exporter.registry.get_sample_value("zoray_groups_without_signal_ratio", {"run": "r"}) == 0.75


@pytest.mark.parametrize(("answers", "has_collapsed"), [(["yes", "yes"], True), (["yes", "no"], False)])
def test_one_answer_for_all_prompts_is_a_collapse(answers, has_collapsed, journal):
    for step in range(20, 30):
        sums = CompletionSums(groups=1, silent_groups=1)
        sums.count_texts([answers[step % 2]] * 8)
        assert not journal.progress.warnings
        journal.report(record(step, statistics=(sums.numbers(),)))
    (warning,) = journal.progress.warnings
    assert ("collapse" in warning) == has_collapsed
    assert journal.exporter.registry.get_sample_value("zoray_groups_without_signal_ratio", {"run": "r"}) == 1
