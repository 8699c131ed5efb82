"""A run begins from another run's model, and owns what it needs of it. The steps run in this process."""

import json
import shutil
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM

from launch.joining.terms import Offer, accept
from launch.results.copy import copy
from launch.results.delete import delete
from launch.results.parent import take_parent
from launch.results.verify import verify
from launch.serving.in_program import export_to_load
from launch.training import train
from launch.training.repeat import NamedRun
from tests.support.adapters import assert_same, with_adapter
from tests.support.families import exported
from tests.support.local_run import LocalRun
from tests.support.render import objects
from tests.support.run_builder import build_run, fill_run, write_config
from tests.support.tiny_models import make_model
from zoray.errors import ConfigError, ModelError, RunError
from zoray.privacy.key import make_key
from zoray.run_file.load import RunFile, keys_to_send, load
from zoray.run_file.parent import on_cluster
from zoray.run_file.yaml12 import dump_yaml, read_document
from zoray.step.loading.load import load_model
from zoray.system.files import cache_root

ADAMW = {"optimizer": "adamw", "learning_rate": 0.01, "max_steps": 2}
CALIBRATED = {"trainable": {"calibrated": {"r": 2, "examples": 4}}, "method": "grouped", "max_steps": 1}


@pytest.fixture
def base(tmp_path):
    return str(make_model("llama", tmp_path))


def run_file(folder, name, **keys):
    """Write a run file that names no model."""
    path = write_config(folder, base="none", run_name=name, metrics_port=0, **keys)
    path.write_text(dump_yaml({key: value for key, value in read_document(path).data.items() if key != "model"}))
    return str(path)


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that does what `zoray train` does, without Ray."""
    runs = []
    monkeypatch.setattr(train, "_run", lambda folder, config, *_, **__: runs.append(fill_run(folder, config)))

    def start(name, *overrides, **keys):
        train.train(run_file(tmp_path, name, **keys), list(overrides))
        return runs[-1]

    return start


@pytest.mark.slow
def test_the_new_run_begins_at_the_old_ones_model_and_outlives_it(base, start, tmp_path):
    old = build_run(tmp_path, base=base, run_name="sft", trainable={"lora": {"r": 3}}, **ADAMW)
    new = start("next", from_run="sft", **CALIBRATED)
    assert new.evaluations[0].loss == pytest.approx(old.evaluations[2].loss, abs=1e-6) != old.evaluations[0].loss
    assert not list(cache_root().glob("parent-*"))
    shutil.rmtree(old.folder.path)
    verify("next", new.output_dir)
    assert NamedRun(str(tmp_path / "tiny.yaml"), []).as_begun().from_adapter == new.config.from_adapter
    with pytest.raises(RunError, match="from_run"):
        NamedRun(str(tmp_path / "tiny.yaml"), ["from_run=other"]).as_begun()
    adapter = exported(new, adapter=True)
    assert json.loads((adapter / "adapter_config.json").read_text())["base_model_name_or_path"] == base
    assert_same(with_adapter(base, adapter), new.model)
    assert "step 2 of the run `sft`" in (adapter / "README.md").read_text()


@pytest.mark.slow
def test_the_best_step_is_taken_unless_one_is_named(base, start, tmp_path):
    old = build_run(tmp_path, base=base, run_name="sft", trainable={"lora": {"r": 3}}, **ADAMW, eval_steps=1)
    *_, last = old.folder.rows("evaluations")
    old.folder.append("evaluations", last | {"step": 1, "loss": 0.1, "loss_sum": 0.0})
    best = start("best", from_run="sft", **ADAMW)
    assert best.config.from_run_step == 1 and best.config.trainable.lora.r == 3
    assert old.evaluations[0].loss > best.evaluations[0].loss > old.evaluations[2].loss
    named = start("named", from_run=old.folder.address, from_run_step=2, **ADAMW)
    assert named.evaluations[0].loss == pytest.approx(old.evaluations[2].loss, abs=1e-6)


@pytest.mark.slow
def test_a_parent_without_an_adapter_gives_its_whole_model(base, start, tmp_path):
    old = build_run(tmp_path, base=base, run_name="full", max_steps=2, learning_rate=1e-3)
    new = start("next", from_run="full", from_run_step=2, **ADAMW)
    shutil.rmtree(old.folder.path)
    assert_same(LocalRun(new.folder.config()).model, old.model)
    assert_same(AutoModelForCausalLM.from_pretrained(exported(new)), new.model)
    with pytest.raises(RunError, match="--adapter"):
        exported(new, adapter=True)
    assert_same(export_to_load(str(new.folder.path), str(tmp_path / "loaded"), None, ()).model(), new.model)


@pytest.mark.slow
def test_a_private_runs_budget_stays_on_the_cards_after_it(base, start, tmp_path):
    privacy = {"epsilon": 3.5, "key": str(make_key(str(tmp_path / "keys")))}
    private = build_run(
        tmp_path, base=base, run_name="private", privacy=privacy, task={"prompt": "If", "eval": None}, **ADAMW
    )
    child = start("child", from_run="private", from_run_step=2, **ADAMW)
    shutil.rmtree(private.folder.path)
    grandchild = start("grandchild", from_run="child", from_run_step=1, **ADAMW)
    shutil.rmtree(child.folder.path)
    adapter = exported(grandchild, adapter=True)
    by_model = start("other", f"model={adapter}", **ADAMW)
    for card in (adapter / "README.md", exported(by_model) / "README.md"):
        text = card.read_text()
        assert text.index("of the run `child`") < text.index("of the run `private`") < text.index("budget of 3.5")
        assert "This model was fine-tuned with (" not in text


@pytest.mark.slow
def test_a_head_refuses_a_base_model_that_has_changed_since_the_parent(base, tmp_path, monkeypatch):
    build_run(tmp_path, base=base, run_name="sft", **ADAMW)
    shutil.copytree(make_model("llama", tmp_path / "other", initializer_range=0.3), base, dirs_exist_ok=True)
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    with pytest.raises(ConfigError, match="another base model"):
        RunFile(run_file(tmp_path, "next", from_run="sft", **ADAMW), take_parent=take_parent).complete()


@pytest.mark.slow
def test_what_cannot_work_is_refused_by_its_key_before_a_run_is_made(base, start, tmp_path):
    old = build_run(tmp_path, base=base, run_name="sft", **ADAMW)
    other = make_model("llama", tmp_path / "other", initializer_range=0.3)
    faults = {
        "from_run=missing": "from_run",
        "from_run_step=3": "from_run_step",
        "from_run_step=-1": "from_run_step",
        "from_adapter=a/b": "from_adapter",
        "layers=1": "layers",
        "trainable=calibrated": "trainable",
        f"model={other}": "another base model",
    }
    for override, named in faults.items():
        with pytest.raises(ConfigError, match=named):
            start("next", override, from_run="sft", **ADAMW)
    with old.folder.store.lock(), pytest.raises(ConfigError, match="in progress"):
        start("next", from_run="sft", **ADAMW)
    assert [path.name for path in Path(old.output_dir).iterdir()] == ["sft"]


def test_a_cluster_gets_no_default_that_the_parent_decides(base, tmp_path):
    path = run_file(tmp_path, "next", from_run="sft", optimizer="adamw", learning_rate=None)
    for overrides in ([], [f"model={base}"]):
        file = RunFile(path, overrides, take_parent=on_cluster)
        keys = keys_to_send(file, file.complete())
        assert keys["from_run"] == "sft" and keys["trainable"] is None and ("model" in keys) == bool(overrides)
        assert keys.keys().isdisjoint({"quantization", "learning_rate", "warmup_steps"})
    with pytest.raises(ModelError, match="from_run"):  # and not the base model without the parent's training
        load_model(load(path, [f"model={base}"]))


REWARDED = {"kind": "reward", "reward": "zoray.rewards:exact", "max_new_tokens": 4}
RECIPES = {
    "none": {},
    "adamw": {"optimizer": "adamw"},
    "muon": {"optimizer": "muon"},
    "calibrated": {"trainable": "calibrated"},
    "mezo": {"method": "mezo", "learning_rate": 1e-5},
    "head": {"trainable": "head", "kind": "classification"},
    "evolution": {"method": "evolution", "task": REWARDED},
    "policy gradients": {"optimizer": "adamw", "task": REWARDED},
}


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("has_parent", [False, True])
def test_submit_and_train_resolve_a_file_to_the_same_keys(has_parent, base, tmp_path):
    if has_parent:
        build_run(tmp_path, base=base, run_name="sft", **ADAMW)
    rows = [{"prompt": f"film {number}", "answer": "good", "label": number % 2} for number in range(300)]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    first = {"from_run": "sft"} if has_parent else {"model": base}
    for name, recipe in RECIPES.items():
        keys = {**first, "output_dir": str(tmp_path / "runs"), "run_name": "next", **recipe}
        kind = keys.pop("kind", "causal_lm")
        if has_parent and kind == "classification":
            continue  # the parent has no such head
        columns = keys.get("task", {"kind": kind, "text_column": "prompt"})
        keys["task"] = {"train": str(tmp_path / "rows.jsonl"), "max_length": 16, **columns}
        (tmp_path / "own.yaml").write_text(dump_yaml(keys))
        submitted = RunFile(tmp_path / "own.yaml", take_parent=on_cluster)
        (tmp_path / "sent.yaml").write_text(json.dumps(keys_to_send(submitted, submitted.complete())))
        here, there = (
            RunFile(tmp_path / file, take_parent=take_parent).complete().model_dump(exclude={"from_adapter"})
            for file in ("own.yaml", "sent.yaml")
        )
        assert there == here, name


@pytest.mark.release
def test_a_run_in_a_bucket_has_its_parents_model_there(base, s3, tmp_path, monkeypatch):
    old = build_run(tmp_path / "old", base=base, run_name="sft", **ADAMW)
    bucket = f"s3://{s3.bucket}/runs"
    copy(old.folder.address, f"{bucket}/sft", "runs")
    started = []
    monkeypatch.setattr(train, "_run", lambda folder, *_, **__: started.append(folder))
    train.train(run_file(tmp_path, "next", from_run="sft", output_dir=bucket, **CALIBRATED), [])
    delete("sft", yes=True, output_dir=bucket)
    shutil.rmtree(base)
    (folder,) = started
    config = accept(folder, Offer()).terms.config
    assert_same(LocalRun(config).model, old.model)
    assert b"of the run `sft`" in folder.store.read("inputs/origin.md")


@pytest.mark.slow
def test_rendered_objects_leave_the_parent_to_the_head(base, tmp_path):
    path = run_file(tmp_path, "next", from_run="sft", optimizer="adamw", learning_rate=None)
    sent = objects(path, "--memory", "4Gi")["ConfigMap"]["data"]["run.yaml"]
    old = build_run(tmp_path, base=base, run_name="sft", trainable={"lora": {"r": 3}}, **ADAMW)
    (tmp_path / "sent.yaml").write_text(sent)
    config = RunFile(tmp_path / "sent.yaml", take_parent=take_parent).complete()
    assert_same(load_model(config), old.model)
