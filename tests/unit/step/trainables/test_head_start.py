"""A new classification head starts from the linear probe, or at zero if the data are hidden."""

import math
import shutil

import pytest
import torch
from transformers import AutoModelForSequenceClassification
from typer.testing import CliRunner

from actors.replica.actor import ReplicaActor
from launch.cli import app
from tests.support.configs import with_traits
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.tables import labeled_rows, table_run, write_csv
from tests.support.tiny_models import make_model
from tests.support.without_ray import end_shards, without_ray
from zoray.model.weights.new_head import new_head
from zoray.run.folder import RunFolder
from zoray.run_file.load import load
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_model
from zoray.step.trainables import head_start
from zoray.system import pulse

ADAMW = {"optimizer": "adamw"}
CALIBRATED = {"trainable": "calibrated"}
ALIKE = {"score_trained_rows": True}  # to a tiny model's tokenizer, the held-out rows are training rows


def started(folder, *traits, **keys):
    return LocalRun(with_traits(load(table_run(folder, **keys)), *traits))


def zoray(*words):
    return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False, env={"COLUMNS": "1000"}).output


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("task", [{}, {"class_weight": "balanced"}, {"multi_label": True}], ids=str)
def test_step_0_is_what_the_recipe_head_converges_to(task, tmp_path):
    probe = started(tmp_path, trainable="head", task=task)
    examples = probe.model.examples
    examples["logits"].zero_()  # `head` adds to the seeded head, and the start replaces it
    list(probe.steps())
    run = started(tmp_path, task=task, **ADAMW)
    batch = run.task.batch(run.task.longest_first(probe.batches._probe_examples()))
    with torch.no_grad():
        expected = probe.model(examples["hidden"], examples["logits"])
        actual = run.model(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"]).logits
    assert expected.abs().max() > 1 and torch.allclose(actual, expected, atol=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [CALIBRATED, {"optimizer": "muon"}, {"method": "grouped"}, ADAMW | {"quantization": {"bits": 4}}],
    ids=str,
)
def test_every_trainable_starts_from_it(keys, tmp_path):
    evaluation = started(tmp_path, **keys).evaluate()
    assert evaluation.accuracy == 1 and evaluation.loss < 0.5 * math.log(3)


def test_a_stored_run_keeps_the_seeded_head(tmp_path):
    run = started(tmp_path, Trait.SEEDED_HEAD, **ADAMW)
    seeded = new_head(load_model(run.config, num_labels=3, id2label=run.task.id2label)).weight
    assert not run.trainable_file and seeded.any() and torch.equal(new_head(run.model).weight, seeded)


@pytest.mark.slow
def test_a_checkpoints_own_head_and_its_defaults_are_left_alone(tmp_path):
    base = str(make_model("bert", tmp_path, head="classification", num_labels=3))
    for keys in (ADAMW, CALIBRATED):
        new, old = (
            started(tmp_path, *traits, rows=160, model=base, task=ALIKE, **keys) for traits in ([], [Trait.SEEDED_HEAD])
        )
        assert not new.config.warmup
        assert new.trainable_file == old.trainable_file and new.replica.base_digest() == old.replica.base_digest()


@pytest.mark.slow
def test_defaults_follow_the_start_and_written_keys_stay(tmp_path, caplog):
    def config(**keys):
        return load(table_run(tmp_path, rows=160, **keys))

    own_head = tmp_path / "own head"
    shutil.copytree(MODEL, own_head)
    AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=3).save_pretrained(own_head)

    assert config(**ADAMW).warmup == 2 and config(**ADAMW).peak_rate > config(model=str(own_head), **ADAMW).peak_rate
    assert "warmup_steps 2" in caplog.text
    assert not config(warmup_steps=0, **ADAMW).warmup and not config(learning_rate=1e-3, **ADAMW).warmup
    assert config(**CALIBRATED).directions == 48 and config(directions=16, **CALIBRATED).directions == 16
    assert config(**CALIBRATED).peak_rate < config(model=str(own_head), **CALIBRATED).peak_rate / 3


@pytest.mark.slow
def test_the_probe_reads_a_bounded_sample(tmp_path, monkeypatch):
    monkeypatch.setattr(head_start, "PROBE_ROWS", 12)
    seen = []
    tensors = head_start.probe_tensors
    monkeypatch.setattr(head_start, "probe_tensors", lambda *given: seen.extend(given[2]) or tensors(*given))
    started(tmp_path, **ADAMW)
    assert sum(len(batch["labels"]) for batch in seen) == 12


@pytest.mark.slow
def test_equal_rows_give_a_head_of_zeros(tmp_path, caplog):
    path = table_run(tmp_path, **ADAMW)
    write_csv(tmp_path / "train.csv", [row | {"text": "the same"} for row in labeled_rows(8)])
    assert not new_head(LocalRun(load(path)).model).weight.any() and "zero" in caplog.text


@pytest.mark.slow
def test_hidden_data_start_at_zero_and_are_checked_with_the_seeded_head(tmp_path):
    task = {"kind": "classification", "labels": ["bad", "good", "long"], "train": None, "eval": None}
    sites = {"a": {"train": str(tmp_path / "train.csv"), "eval": str(tmp_path / "eval.csv")}}
    path = table_run(tmp_path, task=task, sites=sites, max_steps=2, **ADAMW)
    path.write_text(path.read_text().replace("  train: null\n", "").replace("  eval: null\n", ""))
    actor = ReplicaActor()
    actor.load("r0", load(path).at_site("a"), "")
    head = new_head(actor.loaded.model)
    checked = []
    head.register_forward_pre_hook(lambda *_: checked.append(bool(head.weight.any())))
    assert not actor.make_trainable_file()
    reply = actor.handshake()
    assert checked and all(checked) and not head.weight.any() and reply.header["new_head"]["start"] == "zero"


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("model", ["bert", "roberta"])
def test_an_encoders_adapter_is_exported_with_its_frozen_hidden_layer(model, tmp_path):
    path = table_run(tmp_path, model=str(make_model(model, tmp_path)), task=ALIKE, **ADAMW)
    trained = [name for name, weight in LocalRun(load(path)).model.named_parameters() if weight.requires_grad]
    assert len([name for name in trained if ".lora_" not in name]) == 2
    with without_ray():
        zoray("train", path)
    run = tmp_path / "runs" / "r"
    assert "linear probe on 32 training rows" in zoray("status", run)
    assert "a new head for 3 classes" in RunFolder(run).log.read_text()
    zoray("export", run, "--adapter", "--to", tmp_path / "alone")
    zoray("export", run, "--adapter", "--check-base", "--to", tmp_path / "checked")
    alone, checked = ((tmp_path / name / "adapter_model.safetensors").read_bytes() for name in ("alone", "checked"))
    assert alone == checked


@pytest.fixture(scope="module")
def shards():
    yield
    end_shards()


@pytest.mark.release
@pytest.mark.usefixtures("shards")
@pytest.mark.parametrize("keys", [ADAMW | {"trainable_tokens": ["a"]}, CALIBRATED], ids=["adamw", "calibrated"])
@pytest.mark.parametrize("kind", ["streamed", "zero3", "pipeline"])
def test_all_stores_give_the_same_run(kind, keys, tmp_path):
    def trained(name, **more):
        with without_ray():
            zoray("train", table_run(tmp_path / name, max_steps=2, **keys, **more))
        folder = RunFolder(tmp_path / name / "runs" / "r")
        losses = [row["loss"] for table in ("evaluations", "steps") for row in folder.rows(table)]
        return (folder.path / "core.safetensors").read_bytes(), losses

    file, losses = trained("placed", memory={"kind": kind} if kind == "streamed" else {"kind": kind, "shards": 2})
    expected_file, expected_losses = trained("resident")
    assert file == expected_file and losses == pytest.approx(expected_losses, rel=1e-3)


@pytest.mark.slow
def test_the_probes_work_on_the_cpu_counts_as_progress(tmp_path, monkeypatch):
    """Beside a GPU, the watchdog ignores the CPU's time."""
    waits, counts = [], []

    def note(module, name, seen, look):
        original = getattr(module, name)
        monkeypatch.setattr(module, name, lambda *args, **named: seen.append(look()) or original(*args, **named))

    note(torch.linalg, "svd", waits, pulse.is_waiting)
    note(torch.linalg, "matrix_norm", waits, pulse.is_waiting)
    note(torch.autograd, "grad", counts, pulse.count)
    started(tmp_path, **ADAMW)
    assert len(waits) >= 2 and all(waits) and not pulse.is_waiting()
    assert len(set(counts)) == len(counts) > 1
