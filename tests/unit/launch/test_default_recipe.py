"""A file that names no recipe learns, and an export quotes training rows only on request."""

import pytest

from launch.results.export import export
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.private_runs import write_rows
from tests.support.run_builder import build_run
from zoray.run_file.load import load
from zoray.run_file.yaml12 import dump_yaml

OF_TRL = {"trainable": {"lora": {"r": 8, "lora_alpha": 16, "target_modules": "all-linear"}}, "learning_rate": 2e-4}
TEAMS = {"I was charged twice": "billing", "My parcel is late": "shipping", "I forgot my password": "accounts"}


def tickets(numbers):
    return [
        {"prompt": f"{fault}, order {number}.", "completion": f" I have passed this on to our {team} team."}
        for number in numbers
        for fault, team in TEAMS.items()
    ]


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(("keys", "gain"), [({}, 1.0), (OF_TRL, 0.05)], ids=["only data", "the keys of TRL"])
def test_a_file_without_a_recipe_learns(tmp_path, keys, gain):
    task = {
        "train": write_rows(tmp_path / "train.jsonl", tickets(range(32))),
        "eval": write_rows(tmp_path / "eval.jsonl", tickets(range(32, 34))),
    }
    (tmp_path / "run.yaml").write_text(dump_yaml({"model": str(MODEL), "task": task, **keys}))
    config = load(tmp_path / "run.yaml")
    assert config == load(tmp_path / "run.yaml", ["optimizer=adamw"])
    run = LocalRun(config)
    before = run.evaluate().loss
    list(run.steps())
    assert before - run.evaluate().loss > gain


@pytest.mark.slow
@pytest.mark.parametrize("examples", [None, 2])
def test_the_export_of_a_linear_probe_quotes_training_rows_only_on_request(tmp_path, examples):
    rows = [{"text": f"Patient Doe{row:02} is {('ill', 'well')[row % 2]}", "label": row % 2} for row in range(24)]
    task = {"prompt": "{text} It was", "label_words": {0: "bad", 1: "good"}, "max_length": 128, "examples": examples}
    task |= {"train": write_rows(tmp_path / "rows.jsonl", rows), "eval": str(tmp_path / "rows.jsonl")}
    defaults = dict.fromkeys(["method", "learning_rate", "directions", "per_direction_batch_size"])
    run = build_run(
        tmp_path, kind="classification", base=str(MODEL), task=task, trainable="head", max_steps=1, **defaults
    )
    export(run.name, str(tmp_path / "model"), None, False, run.output_dir)
    assert any(b"Patient Doe" in path.read_bytes() for path in (tmp_path / "model").iterdir()) == bool(examples)
