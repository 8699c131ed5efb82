"""Exit status 0 means that the result is good to use: commands take the best step, and a useless run fails."""

import json
import re

import pytest

from launch.serving.served import Served
from tests.support.paths import ROOT
from tests.support.without_ray import without_ray
from zoray.errors import NumericsError
from zoray.run.folder import RunFolder
from zoray.run.retention import snapshot_steps
from zoray.run.verdict import STEPS_WITHOUT_SIGNAL
from zoray.run_file.yaml12 import dump_yaml

pytestmark = pytest.mark.slow

TRAINED = ["I was charged twice this month.", "My parcel has not arrived yet.", "The app crashes when I open it."]
HELD_OUT = ["My card keeps being declined.", "I was home, and nobody came.", "Please send me the invoice again."]


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def letters(folder):
    """Return a task on which a run soon overfits."""
    splits = {"train": (TRAINED * 8, "Write"), "eval": (HELD_OUT * 4, "Please write")}
    return {
        split: write_rows(
            folder / f"{split}.jsonl",
            ({"prompt": f"{verb} letter {number}:", "completion": f" {text}"} for number, text in enumerate(texts)),
        )
        for split, (texts, verb) in splits.items()
    }


def train(zoray, folder, task, **keys):
    place = {"model": str(ROOT / "tests" / "model"), "output_dir": str(folder / "runs"), "run_name": "r"}
    (folder / "run.yaml").write_text(dump_yaml({**place, "task": task, "optimizer": "adamw", **keys}))
    with without_ray():
        said = zoray("train", str(folder / "run.yaml"))
    return RunFolder(folder / "runs" / "r"), said


@pytest.mark.every(2)
@pytest.mark.parametrize("compact", [False, True])
def test_commands_take_the_best_default_evaluation(compact, zoray, tmp_path):
    run, said = train(zoray, tmp_path, letters(tmp_path), max_steps=60, compact=compact)
    assert said.status == 0, said.err
    losses = {row["step"]: row["loss"] for row in run.rows("evaluations")}
    best = min(losses, key=losses.get)
    assert 0 < best < 60
    with run.store.open_ledger() as ledger:
        assert ledger.floor_step == (60 if compact else 0)
    assert compact or best in snapshot_steps(run.snapshots_of(run.config()))
    assert f"model of step {best}," in zoray("export", run.address, "--to", "model").out
    rows = write_rows(tmp_path / "new.jsonl", [{"prompt": "Write letter 1:"}])
    assert re.search(rf"step\s+{best},", zoray("predict", run.address, rows, "--to", "out.jsonl").out)
    assert Served(run.address, "runs").version == f"r@{best}"


def test_a_run_that_ends_worse_fails_and_needs_a_step(zoray, tmp_path):
    task = letters(tmp_path)
    run, said = train(zoray, tmp_path, task, max_steps=6, learning_rate=5)
    assert said.status == NumericsError.exit_code and run.read_state()["state"] == "numerics"
    assert zoray("export", run.address, "--to", "model").status == NumericsError.exit_code
    assert zoray("predict", run.address, task["eval"], "--to", "out.jsonl").status == NumericsError.exit_code
    with pytest.raises(NumericsError):
        Served(run.address, "runs")
    assert "zoray export" not in zoray("status", run.address).out
    assert zoray("eval", run.address).status == 0
    assert zoray("export", run.address, "--step", "6", "--to", "model").status == 0


@pytest.mark.parametrize("max_steps", [2, 500])
def test_a_run_without_a_signal_fails_early(max_steps, zoray, tmp_path):
    sums = ({"prompt": f"What is {number} plus {number}?", "answer": str(2 * number)} for number in range(100, 104))
    task = {"prompts": write_rows(tmp_path / "sums.jsonl", sums), "reward": "zoray.rewards:exact", "max_new_tokens": 2}
    run, said = train(zoray, tmp_path, task, max_steps=max_steps, batch_size=2)
    state = run.read_state()
    assert said.status and (state["state"], state["step"]) == ("numerics", min(max_steps, STEPS_WITHOUT_SIGNAL))
    assert "signal" in zoray("export", run.address, "--to", "model").err
    with pytest.raises(NumericsError):
        Served(run.address, "runs")
