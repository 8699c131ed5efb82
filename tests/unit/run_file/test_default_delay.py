"""A new run has a delay where that costs nothing, whatever its machines, and a run keeps the one that it began with."""

import json

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from launch.training.repeat import _as_begun
from tests.support.continuing import begun_run
from tests.support.large_model import write_llama_8b
from zoray.errors import RunError
from zoray.run_file.default_delay import _GPU_GIB
from zoray.run_file.load import RunFile, dump, load, open_keys
from zoray.schema.fixed import changed
from zoray.step.loading.step_cost import GPUS

pytestmark = pytest.mark.slow

L4 = "accelerator_type=L4"
CPU = "gpus_per_replica=0"
LARGE_ADAPTER = "trainable={lora: {r: 96}}"
CONSTANT_RATE = ["lr_scheduler_type=constant_with_warmup", "warmup_steps=10"]


@pytest.fixture
def path(tmp_path):
    """A run file of 300 steps for Llama-8B on GPUs."""
    rows = (json.dumps({"prompt": "the", "completion": " a" * (100 + row)}) + "\n" for row in range(64))
    (tmp_path / "rows.jsonl").write_text("".join(rows))
    task = {"kind": "causal_lm", "train": "rows.jsonl", "prompt": "{prompt}", "text_column": "completion"}
    keys = {"model": str(write_llama_8b(tmp_path)), "gpus_per_replica": 1, "max_steps": 300}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(keys | {"task": task | {"max_length": 256}}))
    return tmp_path / "run.yaml"


def classification(folder):
    """Return the override for a task with a new head."""
    rows = (json.dumps({"text": f"the {row}", "label": row % 2}) + "\n" for row in range(64))
    (folder / "labels.jsonl").write_text("".join(rows))
    return "task=" + json.dumps({"kind": "classification", "train": str(folder / "labels.jsonl"), "max_length": 32})


@pytest.mark.parametrize(
    ("overrides", "delay"),
    [
        ([], 1),
        ([L4], 1),
        ([CPU], 1),
        (["replicas=1"], 1),
        (["replicas=64"], 1),
        (["memory={kind: zero3, shards: 2}"], 1),
        (["delay=null"], 1),
        (["max_steps=null", "num_train_epochs=75"], 1),
        ([L4, "trainable=calibrated"], 1),
        ([L4, "trainable=calibrated", "max_steps=299"], 0),
        (["delay=0"], 0),
        (["delay=2"], 2),
        (["max_steps=299"], 0),
        (["max_steps=9", "delay=1"], 1),
        (["grow=replicas"], 0),
        (["batch_size={0: 16, 100: 64}"], 0),
        (["optimizer=muon"], 0),
        (["privacy={epsilon: 3}"], 0),
        (["method=mezo", "learning_rate=1e-6"], 0),
        ([L4, LARGE_ADAPTER], 0),
        ([LARGE_ADAPTER], 0),
        (["accelerator_type=H100", LARGE_ADAPTER], 1),
        ([CPU, "trainable={lora: {r: 128}}"], 0),
    ],
)
def test_the_delay_of_a_new_run(path, overrides, delay):
    assert load(path, overrides).delay == delay


@pytest.mark.parametrize(("keys", "delay"), [([], 2), (["trainable=calibrated"], 1), (["max_steps=299"], 0)])
def test_a_classifier_with_adamw_overlaps_two_steps(path, tmp_path, keys, delay):
    assert load(path, [L4, classification(tmp_path), *keys]).delay == delay


def test_only_the_delay_changes_and_the_user_is_told(path, caplog, tmp_path):
    default = load(path, [L4])
    assert "delay is not given: 1" in caplog.text
    assert changed(load(path, [L4, "delay=0"]), default) == [("delay", 0, 1)]
    (tmp_path / "config.yaml").write_text(dump(default))
    assert load(tmp_path / "config.yaml", ["max_steps=9"]).delay == 1


@pytest.mark.parametrize(("first", "later"), [("max_steps=9", "max_steps=900"), ("grow=null", "grow=replicas")])
def test_or_resume_keeps_the_delay_unless_the_file_writes_another(path, tmp_path, first, later):
    begun = load(path, [*CONSTANT_RATE, first])
    folder = begun_run(begun, tmp_path)

    def resumed(*overrides):
        run_file = RunFile(path, [*CONSTANT_RATE, later, *overrides])
        return _as_begun(folder, run_file.complete(), str(path), run_file)

    assert load(path, [*CONSTANT_RATE, later]).delay != begun.delay
    assert resumed().delay == begun.delay
    with pytest.raises(RunError, match="delay"):
        resumed(f"delay={1 - begun.delay}")


@pytest.mark.parametrize(("overrides", "written", "delay"), [([], None, 1), (["delay=0"], 0, 0)])
def test_render_leaves_a_default_to_the_head(path, tmp_path, overrides, written, delay):
    rendered = CliRunner().invoke(app, ["render", str(path), *overrides, "--memory=32Gi"])
    objects = yaml.safe_load_all(rendered.stdout)
    (text,) = (item["data"]["run.yaml"] for item in objects if item and "run.yaml" in item.get("data", ()))
    assert yaml.safe_load(text)["delay"] == written
    (tmp_path / "head.yaml").write_text(text)
    local = yaml.safe_load(path.read_text())["model"]
    assert load(tmp_path / "head.yaml", [f"model={local}", f"task.train={tmp_path / 'rows.jsonl'}"]).delay == delay


def test_a_calibrated_classifier_on_shards_keeps_its_groups_whole_at_any_length(path, tmp_path):
    keys = [L4, classification(tmp_path), "trainable=calibrated", "memory={kind: zero3, shards: 2}"]
    short, long = (load(path, [*keys, f"max_steps={steps}"]) for steps in (9, 300))
    assert (len(short.passes), short.delay, len(long.passes), long.delay) == (4, 0, 4, 1)
    assert open_keys(RunFile(path, keys), long) == {"delay": None, "directions_per_pass": None}


def test_each_known_gpu_has_a_size():
    assert _GPU_GIB.keys() == GPUS.keys()
