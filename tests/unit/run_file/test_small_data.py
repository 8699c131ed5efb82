"""A run on few chats gets a smaller batch, and so more steps."""

import json

import pytest
import yaml

from launch.training.repeat import _as_begun
from tests.support.continuing import begun_run
from tests.support.paths import MODEL
from zoray.run_file.load import RunFile, load

pytestmark = pytest.mark.slow


def run_file(folder, rows):
    lines = (json.dumps({"prompt": f"the {row}", "completion": " a"}) + "\n" for row in range(rows))
    (folder / "rows.jsonl").write_text("".join(lines))
    (folder / "run.yaml").write_text(yaml.safe_dump({"model": str(MODEL), "task": {"train": "rows.jsonl"}}))
    return folder / "run.yaml"


@pytest.mark.parametrize(
    ("rows", "overrides", "batch", "steps"),
    [
        (255, [], 8, 32),
        (256, [], 16, 32),
        (640, [], 16, 40),
        (160, ["num_train_epochs=2"], 8, 40),
        (160, ["max_steps=10"], 16, 10),
        (160, ["batch_size=16"], 16, 32),
        (160, ["per_pass_batch_size=4"], 8, 32),
        (160, ["per_pass_batch_size=16"], 16, 32),
        (160, ["grow=replicas"], 16, 32),
        (160, ["optimizer=muon"], 16, 10),
    ],
)
def test_the_batch_and_the_steps(tmp_path, rows, overrides, batch, steps):
    config = load(run_file(tmp_path, rows), overrides)
    assert (config.batch_size, config.plan.distinct_examples, config.max_steps) == (batch, batch, steps)


def test_a_run_that_is_made_longer_keeps_its_batch(tmp_path):
    path = run_file(tmp_path, 160)
    keys = ["lr_scheduler_type=constant"]
    folder = begun_run(load(path, keys), tmp_path)
    longer = RunFile(path, [*keys, "max_steps=50"])
    config = _as_begun(folder, longer.complete(), str(path), longer)
    assert (config.batch_size, config.max_steps) == (8, 50)
