"""On GPUs, a default pass of long examples has fewer of them. Nothing else of the run changes."""

import json
import shutil

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from tests.support.paths import MODEL
from tests.support.tiny_models import make_model
from zoray.config import load
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import dump
from zoray.schema.fixed import changed
from zoray.step.loading.task import load_task
from zoray.step.plan import pass_batches

pytestmark = pytest.mark.slow

MEZO = ["optimizer=null", "method=mezo", "directions=16", "per_direction_batch_size=1"]

ROWS = {
    "completions": lambda text: {"prompt": "the", "completion": text},
    "documents": lambda text: {"text": text},
    "pairs": lambda text: {"prompt": text, "chosen": " a", "rejected": " the"},
    "labels": lambda text: {"text": text, "label": len(text) % 2},
}


@pytest.fixture
def write(tmp_path):
    """`write(tokens, form)` makes a run file for GPUs, whose rows have about these numbers of tokens in turn."""

    def make(tokens, form="completions"):
        texts = [" the" * count + "." * (number % 2) for number, count in enumerate(tokens * 32)]
        (tmp_path / "rows.jsonl").write_text("".join(json.dumps(ROWS[form](text)) + "\n" for text in texts))
        keys = {"model": str(MODEL), "optimizer": "adamw", "gpus_per_replica": 1, "learning_rate": 1e-4}
        path = tmp_path / "run.yaml"
        path.write_text(yaml.safe_dump(keys | {"task": {"train": "rows.jsonl", "max_length": 2048}}))
        return path

    return make


@pytest.mark.parametrize(
    ("tokens", "form", "overrides", "size"),
    [
        ([20], "completions", [], 8),
        ([500], "completions", [], 8),
        ([700], "completions", [], 4),
        ([20, 1900], "completions", [], 4),
        ([3000], "completions", [], 2),
        ([3000], "completions", ["task.max_length=4096"], 1),
        ([3000], "completions", ["task.max_length=512"], 8),
        ([3000], "completions", ["max_steps=5", "task.kind=causal_lm"], 2),
        ([3000], "completions", ["per_pass_batch_size=8"], 8),
        ([3000], "completions", ["gpus_per_replica=0"], 4),
        ([100], "documents", [], 2),
        ([700], "pairs", [], 2),
        ([700], "labels", [], 4),
        ([700], "completions", MEZO, 2),
        ([700], "completions", ["optimizer=null", "trainable=calibrated"], 8),
        ([700], "completions", ["optimizer=null", "find_rate=true"], 2),
        ([700], "labels", ["optimizer=null", "trainable=head"], 64),
    ],
)
def test_the_default(write, tokens, form, overrides, size):
    assert load(write(tokens, form), overrides).plan.pass_width == size


@pytest.mark.parametrize(("overrides", "key"), [([], "per_pass_batch_size"), (MEZO, "directions_per_pass")])
def test_the_batch_the_rate_and_the_steps_stay(write, overrides, key):
    path = write([3000])
    overrides = overrides or ["learning_rate=null"]
    assert [name for name, _, _ in changed(load(path, [*overrides, f"{key}=8"]), load(path, overrides))] == [key]


def test_the_runs_passes_are_within_the_limit_and_the_plan_has_them(write, tmp_path):
    path = write([3000])
    config = load(path)
    task = load_task(config, load_tokenizer(config.model_keys))
    sizes = [
        pass_batches(config.plan, task, config.seed, 0, part)[0]["input_ids"].numel()
        for part in range(len(config.passes))
    ]
    assert sizes == [4096] * 4  # so few rows get a batch of 8
    model = make_model("llama", tmp_path, max_position_embeddings=2048)
    planned = CliRunner().invoke(
        app, ["plan", str(path), f"model={model}", "--device-memory=80GiB", "--host-memory=99GiB", "--json"]
    )
    assert json.loads(planned.stdout)["passes"] == 4


def test_data_that_are_elsewhere_keep_the_usual_size_and_the_user_is_told(write, caplog):
    overrides = ["task.train=/only/on/the/cluster.jsonl", "task.kind=causal_lm", "max_steps=5"]
    assert load(write([3000]), overrides).per_pass_batch_size == 8
    assert "per_pass_batch_size" in caplog.text and "not read here" in caplog.text


def test_a_stored_run_keeps_its_size_when_its_data_change(write, tmp_path):
    (tmp_path / "config.yaml").write_text(dump(load(write([3000]))))
    write([20])
    assert load(tmp_path / "config.yaml", stored=True).per_pass_batch_size == 2


@pytest.mark.parametrize(
    ("tokens", "keys", "most"),
    [
        (20, [], 50),
        (60, [], 120),
        (400, [], 800),
        (60, ["task.max_length=200"], 100),
        (60, ["task.max_new_tokens=9"], 9),
    ],
)
def test_scores_of_generation_cover_the_longest_answer(tmp_path, tokens, keys, most):
    model = shutil.copytree(MODEL, tmp_path / "model")
    described = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(described | {"max_position_embeddings": 4096}))
    rows = [{"question": "Say", "answer": "the" + " the" * (count - 1)} for count in (3, tokens)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = {"kind": "generation", "train": "rows.jsonl", "prompt": "{question}"}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump({"model": str(model), "optimizer": "adamw", "task": task}))
    task = load(tmp_path / "run.yaml", keys).task
    assert task.max_new_tokens == most < task.max_length
