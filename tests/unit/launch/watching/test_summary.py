"""The figures and the verdict of a run's summary."""

from dataclasses import replace

import pytest

from actors.metrics.batch_report import batch_facts
from launch.terminal.outcome import outcome
from tests.support.journal import journal_of, record
from zoray.ledger.evaluation import LOSS, REWARD, Evaluation
from zoray.schema.plan import DirectionPlan, ExamplePlan, GroupPlan, SharedBatchPlan
from zoray.step.pacing.pace import Pacing


@pytest.mark.parametrize(
    ("plan", "distinct", "forwards"),
    [
        (ExamplePlan(8, 2), 8, 0),
        (DirectionPlan(4, 2, batch_size=3), 12, 24),
        (DirectionPlan(4, 1, batch_size=3, curvature=True), 12, 27),
        (SharedBatchPlan(4, 2, batch_size=6), 6, 48),
        (GroupPlan(32, 8, batch_size=4), 16, 128),
        (GroupPlan(2048, 256, batch_size=64), 72, 131_072),
    ],
)
def test_examples_and_forwards_are_told_apart(tmp_path, plan, distinct, forwards):
    journal = journal_of(tmp_path)
    journal.begin(0, "", 1.0, train_size=72)
    journal.report(record(pacing=Pacing(plan, 10), passes={"": len(plan.passes)}))
    facts = dict(batch_facts(journal.progress))
    assert facts["batch"].startswith(f"{distinct} ") and f" {distinct // 2} examples/s" in facts["batch"]
    assert facts.get("forwards", "0 ").startswith(f"{forwards:,} ")
    assert journal.exporter.registry.get_sample_value("zoray_step_examples", {"run": "r"}) == plan.examples
    speed = journal.exporter.registry.get_sample_value("zoray_examples_per_second", {"run": "r"})
    assert speed == pytest.approx(distinct / 2, rel=1e-3)  # a row has four digits


@pytest.mark.parametrize("metric", [LOSS, REWARD])
@pytest.mark.parametrize(
    ("slope", "held_out", "facts"),
    [
        (-0.1, (1.0, 1.1), set()),
        (-0.1, (3.0, 3.1), {"worse", "overfits"}),
        (0.1, (3.0, 3.1), {"worse", "learning_rate"}),
        (0.0, (1.0, 3.1), {"no better", "learning_rate"}),
        (0.1, None, {"worse", "learning_rate"}),
        (-0.1, None, set()),
    ],
)
def test_a_run_that_ends_worse_says_so_with_the_advice_that_fits(tmp_path, metric, slope, held_out, facts):
    journal = journal_of(tmp_path)
    for step in range(20):
        journal.folder.append("steps", {"step": step, "loss": 3 + slope * step})
    for step, losses in ((0, (2.0, 2.0)), (20, held_out)) if held_out else ():
        evaluation = Evaluation.total(Evaluation(loss, loss**2, 1, 0) for loss in losses)
        journal.report(replace(record(step), update=None, evaluation=evaluation))
    text = " ".join(outcome(journal.folder, 20, metric))
    assert {fact for fact in ("worse", "no better", "overfits", "learning_rate") if fact in text} == facts
