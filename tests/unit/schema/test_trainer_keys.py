"""The keys that users of TRL know: their meaning, their refusals, and the best step."""

import json
import re

import pytest
import torch
import transformers

from launch.results.evaluate import evaluate
from launch.results.export import export
from launch.serving.served import Served
from launch.stored.summary import stored_status
from launch.watching.status import show_end
from tests.support.run_builder import build_run
from zoray.config import load
from zoray.errors import ConfigError
from zoray.run_file.load import dump
from zoray.schema.fixed import changed, fixed_keys
from zoray.schema.plan import _dealt
from zoray.schema.rate_warnings import rate_warnings


@pytest.fixture
def configure(tmp_path):
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text('{"model_type": "llama", "hidden_size": 4096}')
    (tmp_path / "rows.csv").write_text("question,text\n" + "a,b\n" * 1500)
    (tmp_path / "run.yaml").write_text("model: model\ntask: {kind: causal_lm, train: rows.csv, prompt: '{question}'}")
    return lambda keys: load(tmp_path / "run.yaml", keys.split())


def test_adamw_implies_backprop_lora_and_a_rate_for_the_model(configure, tmp_path):
    config = configure("optimizer=adamw trainable.lora.r=8")
    assert config.estimator == "backprop" and 1e-4 < config.learning_rate < 5e-4
    assert config.trainable.lora.model_dump(exclude={"freeze_a"}) == {
        "r": 8,
        "lora_alpha": 16,
        "target_modules": "all-linear",
    }
    (tmp_path / "stored.yaml").write_text(dump(config))
    assert load(tmp_path / "stored.yaml", stored=True) == config
    for key in ("adam_beta2=0.9", "slope_bits=4", "warmup_steps=3", "num_train_epochs=2", "max_grad_norm=2"):
        ((name, _, _),) = changed(config, load(tmp_path / "stored.yaml", [key], stored=True))
        assert key.startswith(name)


@pytest.mark.parametrize(
    ("keys", "rate"),
    [
        ("", 4.2e-4),
        ("max_steps=4800", 2.1e-4),
        ('task={"kind":"classification","train":"rows.csv"}', 2.2e-4),
    ],
)
def test_long_runs_and_classifiers_get_a_lower_rate(keys, rate, configure):
    assert configure(f"optimizer=adamw max_steps=9 {keys}").learning_rate == rate


@pytest.mark.parametrize("keys", ["find_rate=true", "method=curvature optimizer=null", "optimizer=muon"])
def test_other_runs_record_none_of_its_keys(keys, configure):
    assert not re.search("adam|slope|grad_norm", " ".join(fixed_keys(configure(keys))))


@pytest.mark.parametrize("kind", ["linear", "cosine", "constant_with_warmup"])
@pytest.mark.parametrize(
    ("keys", "warmup"),
    [("", 0), ("warmup_ratio=0.11", 4), ("warmup_steps=0.11", 4), ("warmup_steps=2 warmup_ratio=1", 2)],
)
def test_schedules_are_those_of_transformers(kind, keys, warmup, configure):
    config = configure(f"optimizer=adamw learning_rate=1 max_steps=30 lr_scheduler_type={kind} {keys}")
    (expected,) = transformers.get_scheduler(kind, torch.optim.SGD([torch.zeros(1)]), warmup, 30).lr_lambdas
    assert [config.rate_at(step) for step in range(30)] == pytest.approx([expected(step) for step in range(30)])
    can_be_lengthened = kind == "constant_with_warmup" and warmup != 4
    assert ("max_steps" not in fixed_keys(config)) == can_be_lengthened


@pytest.mark.parametrize(("keys", "steps"), [("", 235), ("batch_size=1", 3750), ("max_steps=7", 7)])
def test_epochs_become_steps(keys, steps, configure):
    assert configure(f"optimizer=adamw num_train_epochs=2.5 {keys}").max_steps == steps


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "advised"),
    [
        ("optimizer=adamw_torch", "optimizer=adamw"),
        ('optimizer={"name":"adamw"}', "optimizer=adamw"),
        ("optimizer=''", "optimizer=adamw"),
        ("optimizer=muon adam_beta1=0.8", "optimizer=adamw"),
        ("find_rate=true max_grad_norm=0.5", "estimator=backprop optimizer=adamw find_rate=null"),
        ("find_rate=true warmup_ratio=0.1", "estimator=backprop find_rate=null"),
        ("estimator=spsa optimizer=adamw", "estimator=backprop"),
        ("optimizer=adamw bytes_per_step=1000", "optimizer=muon"),
        ("optimizer=adamw backprop_blocks=1 lower_blocks=spsa", "optimizer=muon"),
        ("optimizer=adamw trainable=full", "optimizer=muon"),
        ("optimizer=adamw warmup_steps=3 lr_scheduler_type=constant", "lr_scheduler_type=constant_with_warmup"),
        ("optimizer=adamw slope_bits=3", "slope_bits=4"),
    ],
)
def test_the_advice_of_a_refusal_works(keys, advised, configure):
    with pytest.raises(ConfigError) as caught:
        configure(f"max_steps=9 {keys}")
    assert all(re.search(rf"\b{word}\b", str(caught.value)) for word in re.split("[ =]", advised))
    assert configure(f"max_steps=9 {keys} {advised}").max_steps == 9


def test_all_keys_of_other_trainers_get_their_advice_at_once(configure):
    meant = {
        "per_device_train_batch_size=2": "batch_size: 8",
        "gradient_accumulation_steps=4": "batch_size: 8",
        "max_seq_length=128": "task.max_length",
        "max_samples=500": "no counterpart",
        "val_size=0.1": "task.eval_share",
        "bf16=true": "dtype: bfloat16",
        "optimizer=adamw_torch": "adamw?",
        "metric_for_best_model=loss": "no counterpart",
        "early_stopping_patience=2": "--step",
        "data_seed=1": " seed",
    }
    with pytest.raises(ConfigError) as caught:
        configure(" ".join(meant))
    for key, advice in meant.items():
        assert any(key in line and advice in line for line in caught.value.what.splitlines()), key


@pytest.mark.parametrize(
    ("keys", "warned"),
    [
        ("optimizer=muon learning_rate=1e-4", True),
        ("optimizer=muon", False),
        ("optimizer=adamw learning_rate=1e-4", False),
    ],
)
def test_a_rate_of_adamw_on_sketches_gets_a_warning(keys, warned, configure):
    config = configure(f"max_steps=3 {keys}")
    assert ("0.022" in "".join(rate_warnings(config))) == warned


def test_balanced_passes_have_each_example_once():
    assert _dealt([range(4), range(4, 8), range(8, 9)]) == [[0, 4, 5, 8], [1, 3, 6, 7], [2]]


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("load_best", [False, True])
def test_the_best_step_is_named_and_can_be_the_runs_model(load_best, tmp_path, capsys):
    run = build_run(tmp_path, optimizer="adamw", max_steps=3, eval_steps=1, load_best_model_at_end=load_best)
    last = run.folder.last("evaluations")
    for step, loss in ((1, 0.5), (2, float("nan")), (3, last["loss"])):
        run.folder.append("evaluations", {**last, "step": step, "loss": loss, "loss_sum": loss * last["count"]})
    show_end(run.folder, stored_status(run.folder))
    said = capsys.readouterr().out
    assert re.search("step is 1.*0.5000", said) and ("--step 1" in said) != load_best
    expected = 1 if load_best else 3
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    assert f"{run.digests[expected]:016x}" in capsys.readouterr().out
    for asked in (None, 2):
        evaluate("tiny", asked, True, run.output_dir)
        assert json.loads(capsys.readouterr().out)["step"] == (asked or expected)
    served = Served("tiny", run.output_dir)
    served.follow()
    assert served.version == f"tiny@{expected}"
    _, pieces = served.answer({"model": "tiny", "prompt": "the", "max_tokens": 2})
    assert json.loads(b"".join(pieces))["usage"]["completion_tokens"] > 0
