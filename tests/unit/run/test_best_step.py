"""Evaluations of the same rows compete for the best step, whatever their batches. Others are named."""

from dataclasses import asdict, replace

import pytest

from launch.terminal.outcome import better_than_last, outcome, step_to_load
from tests.support.compaction import new_run
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.floor import Floor, Kept
from zoray.run.keeping import kept_steps
from zoray.run.retention import Shelf


def resumed_run(tmp_path, data_before, data_after, count_after=200):
    """Return a run that was evaluated in 25 batches up to step 12, and from there on in 17."""
    folder, config = new_run(str(tmp_path), save_total_limit=1)
    for data, count, batches, losses in (
        (data_before, 200, 25, {0: 3.25, 4: 2.75, 8: 3.0, 12: 3.5}),
        (data_after, count_after, 17, {12: 3.5, 14: 3.375, 16: 3.625}),
    ):
        for step, loss in losses.items():
            row = asdict(Evaluation(loss * count, 0.0, count, 0, part_losses=(loss,) * batches))
            folder.append("evaluations", {"step": step, **row} | ({"data": data} if data else {}))
    return folder, config.model_copy(update={"load_best_model_at_end": True})


def floors(data_before, data_after):
    """Return no floor, and those that release 0.7.0 wrote before and after the resume."""
    before = {4: Kept("", "both", False, {f"{data_before}/25": 2.75})}
    after = before | {14: Kept("", "both", False, {f"{data_after}/17": 3.375})}
    return [None, Floor(12, b"", b"", {}, kept=before), Floor(16, b"", b"", {}, kept=after)]


@pytest.mark.parametrize("data", [("a", "a"), ("", "a"), ("", "")])
def test_the_best_step_outlasts_a_resume_with_other_batches(data, tmp_path, capsys):
    folder, config = resumed_run(tmp_path, *data)
    assert [step_to_load(folder, config, 16, floor=floor) for floor in floors(*data)] == [4, 4, 4]
    assert "warning" not in capsys.readouterr().err
    assert better_than_last(folder, 16) == 4
    stock = replace(Shelf(folder, config).look(16, None), usable=dict.fromkeys((4, 8, 12, 14, 16), ""))
    assert list(kept_steps(stock, config, 16)) == [4, 16]


@pytest.mark.parametrize(("data", "count"), [(("a", "b"), 200), (("", "b"), 100), (("", ""), 100)])
def test_evaluations_of_other_rows_are_left_out_and_named(data, count, tmp_path, capsys):
    folder, config = resumed_run(tmp_path, *data, count)
    for floor in floors(*data):
        assert step_to_load(folder, config, 16, floor=floor) == 14
        assert "4, 8)" in " ".join(capsys.readouterr().err.split())
    assert "4, 8)" in outcome(folder, 16)[-1]


def test_an_earlier_floor_knows_the_best_step_without_the_table(tmp_path):
    folder, config = resumed_run(tmp_path, "a", "a")
    folder.forget("evaluations", -1)
    assert step_to_load(folder, config, 16, floor=floors("a", "a")[-1]) == 4
