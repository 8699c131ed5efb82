"""A default pass is the smallest that keeps its device busy, and a run keeps the one that it began with."""

import json
import random
from urllib.parse import urlsplit

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from launch.jobs.room import declared_gpus
from launch.training import train
from launch.training.repeat import _as_begun
from tests.support.continuing import begun_run
from tests.support.large_model import write_llama_8b
from tests.support.tiny_models import make_model
from zoray.errors import RunError
from zoray.run_file.load import RunFile
from zoray.schema.fixed import changed
from zoray.step.loading.pass_cost import pass_seconds
from zoray.step.loading.shapes import rough_shapes, shapes_of
from zoray.step.loading.step_cost import GPUS, gpu_named, token_operations

pytestmark = pytest.mark.slow

L4 = "accelerator_type=L4"
ZERO3 = "memory={kind: zero3, shards: 2}"
CPU = "gpus_per_replica=0"
GSM8K = 160
"""Mean tokens of its rows, with Llama 3's tokenizer."""


@pytest.fixture
def write(tmp_path):
    """`write(tokens, shared)` makes a run file for Llama-8B on GPUs, whose rows begin with `shared` equal tokens."""
    model = write_llama_8b(tmp_path)

    def make(tokens=GSM8K, shared=0):
        words = random.Random(0).choices
        texts = (" the" * shared + "".join(words([" a", " the"], k=tokens - shared)) for _ in range(64))
        rows = (json.dumps({"prompt": "the", "completion": text}) + "\n" for text in texts)
        (tmp_path / "rows.jsonl").write_text("".join(rows))
        task = {"kind": "causal_lm", "train": "rows.jsonl", "prompt": "{prompt}", "text_column": "completion"}
        keys = {"model": str(model), "gpus_per_replica": 1, "max_steps": 9, "task": task | {"max_length": 1024}}
        (tmp_path / "run.yaml").write_text(yaml.safe_dump(keys))
        return tmp_path / "run.yaml"

    return make


def passes(path, *overrides):
    return len(RunFile(path, overrides).complete().passes)


@pytest.mark.parametrize(
    ("tokens", "overrides", "count"),
    [
        (GSM8K, [L4], 8),
        (GSM8K, ["accelerator_type=H100"], 2),
        (GSM8K, ["accelerator_type=A100-80G"], 4),
        (GSM8K, ["accelerator_type=A100-80G", "optimizer=muon"], 2),
        (GSM8K, [L4, "trainable=calibrated"], 8),
        (GSM8K, [L4, "trainable=calibrated", ZERO3], 16),
        (20, [L4, "trainable=calibrated", ZERO3], 8),
        (20, ["accelerator_type=H100", "trainable=calibrated", ZERO3], 8),
        (GSM8K, ["accelerator_type=NEXT"], 2),
        (GSM8K, [], 2),
        (GSM8K, [L4, "per_pass_batch_size=8"], 2),
        (GSM8K, [L4, "batch_size=64"], 32),
        (GSM8K, [L4, "aggregation=median", "batch_size=32"], 4),
        (20, [L4], 2),
        (500, [L4], 16),
        (20, [CPU], 4),
        (900, [CPU], 8),
        (1400, [CPU], 16),
        (GSM8K, [L4, "method=mezo", "learning_rate=1e-6"], 16),
    ],
)
def test_the_passes_of_a_step(write, tokens, overrides, count):
    assert passes(write(tokens), *overrides) == count


def test_only_the_pass_changes_and_the_user_is_told(write, caplog):
    path = write()
    default, written = (RunFile(path, [L4, *more]).complete() for more in ([], ["per_pass_batch_size=8"]))
    assert changed(written, default) == [("per_pass_batch_size", 8, 2)]
    assert "per_pass_batch_size is not given: 2" in caplog.text and "L4" in caplog.text


def test_what_each_pass_repeats_makes_it_larger(write):
    assert passes(write(500, shared=450), L4) == 2
    assert passes(write(), L4, "trainable={lora: {r: 64}}", "slope_bits=8") == 2
    assert passes(write(), L4, "memory={kind: streamed}") == 2
    for shards in (2, 4):  # up to one pass for each shard, all share a gather
        assert passes(write(), L4, f"memory={{kind: zero3, shards: {shards}}}") == shards


def test_the_rows_of_a_private_run_are_not_asked(write):
    private = [L4, "privacy={epsilon: 3}"]
    assert {RunFile(write(tokens), private).complete().per_pass_batch_size for tokens in (20, 900)} == {8}


@pytest.mark.parametrize(("gpus", "count"), [(["L4"], 8), (["L4", "H100"], 2), (["L4", "NEXT"], 2), ([], 2)])
def test_the_fastest_gpu_of_the_cluster_decides(write, gpus, count):
    nodes = [{"node_id": gpu, "resources_total": {"GPU": 1, f"accelerator_type:{gpu}": 1}} for gpu in gpus]
    declared = declared_gpus(
        lambda path: {"data": {"result": {"result": nodes if urlsplit(path).path.endswith("nodes") else []}}}
    )
    run_file = RunFile(write())
    config = run_file.complete()
    default = run_file.default_pass
    assert default.waits_for_gpus and default.open_keys == {"per_pass_batch_size": None}
    assert len(default.applied(config, declared).passes) == count and bool(default.open_keys) == (not gpus)


@pytest.mark.parametrize(
    ("options", "size"), [([], None), (["--node-selector", "cloud.google.com/gke-accelerator=nvidia-l4"], 2)]
)
def test_render_reads_the_gpu_from_its_selector_or_leaves_it_to_the_head(write, options, size):
    rendered = CliRunner().invoke(app, ["render", str(write()), "--memory=32Gi", *options])
    (keys,) = (
        item["data"] for item in yaml.safe_load_all(rendered.stdout) if item and "run.yaml" in item.get("data", ())
    )
    assert yaml.safe_load(keys["run.yaml"])["per_pass_batch_size"] == size


def test_a_new_run_stores_the_size_for_the_gpus_that_ray_declares(write, tmp_path, monkeypatch):
    sizes = []

    def supervisor(folder, config, *_):
        sizes.extend(run.per_pass_batch_size for run in (config, folder.config()))
        raise RunError("There is no GPU to go on with.")

    for name in ("check_machine", "check_inputs"):  # the model has no weights
        monkeypatch.setattr(train, name, lambda config: None)
    monkeypatch.setattr(train, "connect", lambda config: True)
    monkeypatch.setattr("ray.cluster_resources", lambda: {"GPU": 8, "accelerator_type:L4": 1})
    monkeypatch.setattr("actors.coordinator.supervision.supervisor.Supervisor", supervisor)
    with pytest.raises(RunError, match="no GPU"):
        train.train.__wrapped__(str(write()), [f"output_dir={tmp_path / 'runs'}"])
    assert sizes == [2, 2]


def test_or_resume_keeps_the_size_on_other_gpus(write, tmp_path):
    path = write()
    folder = begun_run(RunFile(path, [L4]).complete(), tmp_path)
    run_file = RunFile(path, ["accelerator_type=H100"])
    assert _as_begun(folder, run_file.complete(), str(path), run_file).per_pass_batch_size == 2


LLAMA_1B = {"hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16, "tie_word_embeddings": True}


@pytest.mark.parametrize(
    ("sizes", "recipe", "tokens", "seconds"),
    [
        ({}, "optimizer=adamw", 1000, 0.061),
        ({}, "optimizer=adamw", 2800, 0.162),
        ({}, "optimizer=adamw", 8125, 0.515),
        (LLAMA_1B, "optimizer=adamw", 1000, 0.014),
        (LLAMA_1B, "optimizer=adamw", 2800, 0.034),
        (LLAMA_1B, "optimizer=adamw", 8125, 0.107),
        ({}, "trainable=calibrated", 230, 0.0118),
        ({}, "trainable=calibrated", 1400, 0.036),
        (LLAMA_1B, "trainable=calibrated", 230, 0.0023),
    ],
)
def test_the_estimate_of_a_replay_fits_an_h200(sizes, recipe, tokens, seconds, write, tmp_path):
    """The times are of plain CUDA graphs of transformers' blocks with Liger's kernels, each measured once."""
    path = write()
    write_llama_8b(tmp_path, **sizes)
    config = RunFile(path, [recipe, "accelerator_type=H200"]).complete()
    assert pass_seconds(config, rough_shapes(config.model_keys), GPUS["H200"], tokens) == pytest.approx(
        seconds, rel=0.3
    )


def test_the_names_of_gpus():
    names = ("A10G", "A10", "A100-40G", "nvidia-tesla-t4", "NVIDIA-H100-80GB-HBM3", "L40S")
    assert [gpu_named(name).name for name in names] == ["A10G", "A10", "A100", "T4", "H100", "L40S"]
    assert gpu_named("us-east-1a") is None


@pytest.mark.parametrize("family", ["llama", "gpt2", "mixtral"])
def test_config_json_tells_the_operations(write, tmp_path, family):
    config = RunFile(write(20), [f"model={make_model(family, tmp_path)}", "task.max_length=32"]).complete()
    rough, true = (token_operations(config, shapes(config.model_keys)) for shapes in (rough_shapes, shapes_of))
    assert rough == pytest.approx(true, rel=0.05)
