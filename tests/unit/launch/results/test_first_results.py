"""What a run tells a new user: whether it learns, how long it takes, how to train longer, and how runs differ."""

import json
import re
import shlex

import pytest

from actors.metrics.status import Progress
from launch.terminal.view import facts
from tests.support.tables import table_run
from tests.support.tiny_models import make_model
from tests.support.without_ray import without_ray
from zoray.ledger.evaluation import Evaluation
from zoray.run.folder import RunFolder
from zoray.run.interim import interim_steps
from zoray.run.retention import best_of, eval_losses, snapshot_steps
from zoray.run_file.load import load

ADAMW = {"optimizer": "adamw", "batch_size": 4}


def train(zoray, folder, **keys):
    with without_ray():
        said = zoray("train", str(table_run(folder, **keys)))
    assert said.status == 0, said.err
    return RunFolder(folder / "runs" / "r")


def test_interim_evaluations_stay_within_a_tenth_of_the_tokens(tmp_path):
    config = load(table_run(tmp_path, max_steps=100, **ADAMW))
    for eval_tokens, count in ((1, 9), (44, 9), (100, 4), (400, 1), (401, 0)):
        interval = interim_steps(config, 10, eval_tokens) or 100
        assert len(range(interval, 100, interval)) == count
    for keys in ({"eval_steps": 50}, {"objective": "scores:mine"}):
        assert interim_steps(config.model_copy(update=keys), 10, 1) is None


@pytest.mark.slow
def test_evaluations_along_the_way_compete_and_change_no_commit(zoray, tmp_path):
    keys = ADAMW | {"max_steps": 20, "held_out": 2}
    evaluated = train(zoray, tmp_path / "a", **keys)
    plain = train(zoray, tmp_path / "b", eval_steps=20, **keys)
    steps = [row["step"] for row in evaluated.rows("evaluations")]
    assert len(steps) > 3 and steps[0] == 0 and steps[-1] == 20
    assert (evaluated.ledger / "commits.bin").read_bytes() == (plain.ledger / "commits.bin").read_bytes()
    losses = eval_losses(evaluated, 20)
    assert list(losses) == steps[1:] and losses[20] == eval_losses(plain, 20)[20]
    assert {best_of(losses), 20} <= set(snapshot_steps(evaluated.snapshots_of(evaluated.config())))
    shown = zoray("list", evaluated.address, plain.address).out
    assert re.search(r"eval_steps +- +20", shown) and "held-out accuracy" in shown and "batch_size" not in shown
    listed = json.loads(zoray("list", evaluated.address, plain.address, "--json").out)
    assert listed[1]["differences"] == {"eval_steps": "20"}


def test_a_status_names_the_steps_of_its_scores():
    first, last = Evaluation(8.0, 20.0, 4, 1), Evaluation(4.0, 5.0, 4, 3)
    rows = dict(facts(Progress(13, 40, first=first, last=last, first_step=0, last_step=10)))
    assert rows["held-out"].endswith("step 10") and rows["at first"].endswith("step 0")


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["linear", "constant"])
def test_the_advice_to_train_longer_works(schedule, zoray, tmp_path):
    keys = ADAMW | {"max_steps": 1, "learning_rate": 1e-6, "lr_scheduler_type": schedule}
    keys["model"] = str(make_model("gpt2", tmp_path, head="classification", num_labels=3))  # no probe replaces it
    keys["task"] = {"score_trained_rows": True}  # to its tokenizer, the held-out rows are training rows
    summary = zoray("status", train(zoray, tmp_path, **keys).address).out
    command = re.search(r"to train longer.*?`zoray (.*?)`", summary, re.S)[1]
    with without_ray():
        assert zoray(*shlex.split(command)).status == 0
    assert max(run.last("steps")["step"] for run in RunFolder.all(str(tmp_path / "runs"))) == 1


@pytest.mark.slow
def test_the_plan_has_the_whole_runs_time(zoray, tmp_path):
    path = str(table_run(tmp_path, **ADAMW))
    short, long = (json.loads(zoray("plan", path, f"max_steps={n}", "--json").out)["time"] for n in (100, 1000))
    assert long["steps"] == pytest.approx(10 * short["steps"]) and long["start"] == short["start"] > 0
    assert long["machine_hours"] == pytest.approx(long["machines"] * long["seconds"] / 3600)
    assert int(re.search(r"rows of (\d+) tokens", str(long["assumes"]))[1]) < 32
    text = zoray("plan", path).out
    assert "machine-hours" in text and "CPU" in text and "TFLOP" not in text
    assert "TFLOP" in zoray("plan", path, "gpus_per_replica=1", "--device-memory=16GiB").out
