"""Whole runs with `estimator: backprop`: what they train, what they refuse, and what becomes of them."""

import json

import pytest
import torch
import transformers

from launch.preparing.plan import plan
from launch.results.export import export
from launch.results.verify import verify
from launch.watching.log import log
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import QUANTIZABLE_SIZES, make_model
from zoray import Ledger
from zoray.errors import ConfigError
from zoray.run_file.load import dump, load
from zoray.schema.fixed import changed, fixed_keys
from zoray.step.loading.load import load_model
from zoray.step.recipe import make_recipe
from zoray.step.records import Work

LORA = {"lora": {"r": 4, "target_modules": "all-linear"}}
WORDS = {"prompt": "{text}", "label_words": {"bad": " dull", "good": " warm"}}


def backprop_run(folder, model="llama", kind="causal_lm", **keys):
    return build_run(folder, model, kind, **{"estimator": "backprop", "learning_rate": 0.1, "max_steps": 8, **keys})


def moved(run):
    """Names of the parameters that training has changed."""
    base = dict(load_model(run.config).named_parameters())
    return {name for name, parameter in run.model.named_parameters() if not torch.equal(parameter, base[name])}


def learned(run):
    return run.evaluations[0].loss - run.evaluations[run.config.max_steps].loss


@pytest.mark.slow
def test_a_run_learns_verifies_and_exports(tmp_path, capsys):
    run = backprop_run(tmp_path, weight_decay=0.01)
    assert learned(run) > 0.05
    assert moved(run) == {name for name, _ in run.model.named_parameters() if "_proj" in name}
    with Ledger.open(run.folder.ledger) as ledger:
        assert 3400 < len(ledger.records(0, 1)) <= run.config.bytes_per_step == 4000
    verify("tiny", run.output_dir)
    assert "verified" in capsys.readouterr().out
    export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    exported = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out").state_dict()
    assert all(torch.equal(exported[name], tensor) for name, tensor in run.model.state_dict().items())
    capsys.readouterr()
    log("tiny", True, None, 1, run.output_dir)
    row = json.loads(capsys.readouterr().out)
    assert row["terms"] == len(row["coefficients"]) == sum(left * right for left, right in row["sketch_ranks"])
    log("tiny", False, tmp_path / "log.parquet", None, run.output_dir)
    assert "8 commits" in capsys.readouterr().out


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"trainable": ".*"},
        {"trainable": "bias_and_norm", "model": "gpt2"},
        {"dtype": "bfloat16"},
        {"kind": "classification", "task": WORDS},
        {"batch_size": 5},
        {"model": "mixtral"},
        {"model": "mixtral", "trainable": LORA},
    ],
    ids=str,
)
def test_it_learns_with(keys, tmp_path):
    if keys.get("kind") == "classification":  # the default labels do not depend on the text
        rows = [{"text": "a good film", "label": "good"}, {"text": "the lazy dog", "label": "bad"}]
        path = tmp_path / "rows.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows * 4))
        keys = {**keys, "task": {**keys["task"], "train": str(path), "eval": str(path), "score_trained_rows": True}}
    run = backprop_run(tmp_path, **keys)
    assert moved(run) == {name for name, parameter in run.model.named_parameters() if parameter.requires_grad}
    assert learned(run) > 0.05


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "task", "trainable"),
    [
        ("bert", {"kind": "classification"}, "full"),
        ("bert", {"kind": "classification"}, LORA),
        ("llama", {"kind": "classification"}, "full"),
        ("llama", {"kind": "classification", **WORDS}, "full"),
        (
            "llama",
            {"kind": "classification", **WORDS, "label_words": {"bad": " a dull", "good": " the warm end"}},
            LORA,
        ),
        (
            "llama",
            {"kind": "multiple_choice", "prompt": "{text}", "choices": "['dull', 'warm']", "answer": "n"},
            "full",
        ),
        (
            "llama",
            {"kind": "generation", "prompt": "{text}", "answer": "word", "max_new_tokens": 2, "stop": "</s>"},
            "full",
        ),
    ],
    ids=lambda value: str(value)[:40],
)
def test_every_task_with_a_loss_is_learned(model, task, trainable, tmp_path):
    rows = [{"text": "a good film", "label": "good", "n": 1, "word": "warm"}]
    rows += [{"text": "the lazy dog", "label": "bad", "n": 0, "word": "dull"}]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows * 4))
    task = {
        **task,
        "train": str(tmp_path / "rows.jsonl"),
        "eval": str(tmp_path / "rows.jsonl"),
        "score_trained_rows": True,
    }
    base = str(make_model(model, tmp_path, initializer_range=0.1))  # it has no head for classes
    run = backprop_run(tmp_path, base=base, task=task, trainable=trainable, max_steps=20, learning_rate=None)
    least = min(0.1, run.evaluations[0].loss / 2)  # a new head starts from the probe
    assert learned(run) > least and run.evaluations[20].accuracy == 1


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("bits", [None, 4, 8])
def test_an_adapter_is_trained_on_frozen_weights(bits, tmp_path, capsys):
    import peft

    base = str(make_model("llama", tmp_path, **QUANTIZABLE_SIZES))
    run = backprop_run(tmp_path, base=base, trainable=LORA, quantization=bits and {"bits": bits})
    assert learned(run) > 0.1
    verify("tiny", run.output_dir)
    assert "verified" in capsys.readouterr().out
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    loaded = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(base), tmp_path / "out")
    trained = {name: parameter for name, parameter in run.model.named_parameters() if parameter.requires_grad}
    assert all("lora_" in name and torch.equal(loaded.get_parameter(name), trained[name]) for name in trained)


@pytest.mark.slow
@pytest.mark.parametrize(("lower", "blocks"), [("frozen", {"1"}), ("spsa", {"0", "1"})])
def test_the_backward_pass_ends_at_the_top_blocks(lower, blocks, tmp_path, capsys):
    run = backprop_run(tmp_path, backprop_blocks=1, lower_blocks=lower)
    assert {name.split(".")[2] for name in moved(run)} == blocks and learned(run) > 0.05
    verify("tiny", run.output_dir)
    assert "verified" in capsys.readouterr().out
    needs_gradient = []
    run.model.model.layers[0].register_forward_hook(lambda *call: needs_gradient.append(call[-1].requires_grad))
    with Ledger.open(run.folder.ledger) as ledger:
        recipe = make_recipe(run.config).for_ledger(ledger.header)
    tokens = torch.arange(6, 22).view(2, 8)
    batch = {"input_ids": tokens, "attention_mask": tokens.sign(), "labels": tokens}
    recipe.estimator.measure(run.replica, Work(8, 1, range(2, 4), [batch]), recipe.source)
    assert needs_gradient and not any(needs_gradient)


def test_more_top_blocks_than_there_are(tmp_path):
    with pytest.raises(ConfigError, match="has 2 blocks"):
        load_model(load(write_config(tmp_path, estimator="backprop", backprop_blocks=2)))


@pytest.mark.parametrize(
    "keys",
    [
        {"task": {"kind": "classification", **WORDS}, "objective": "accuracy"},
        {"task": {"kind": "classification", **WORDS}, "trainable": "core"},
        {"trainable": "core"},
        {"directions": 8},
        {"method": "mezo"},
    ],
    ids=lambda keys: str(keys)[-40:],
)
def test_what_needs_spsa_is_refused(keys, tmp_path):
    with pytest.raises(ConfigError) as raised:
        load(write_config(tmp_path, base="any", estimator="backprop", **keys))
    assert "spsa" in raised.value.what.lower()


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({"batch_size": 8}, "per_direction_batch_size"),
        ({"estimator": "backprop", "lower_blocks": "spsa"}, "backprop_blocks"),
        ({"estimator": "backprop", "gradient_checkpointing": False, "memory": {"kind": "streamed"}}, "checkpointing"),
        ({"estimator": "backprob"}, "backprop"),
    ],
)
def test_keys_that_do_not_fit_say_what_to_write(keys, named, tmp_path):
    with pytest.raises(ConfigError) as raised:
        load(write_config(tmp_path, base="any", **keys))
    assert named in raised.value.advice


def test_a_run_records_the_keys_of_its_own_estimator(tmp_path):
    path = write_config(tmp_path, base="any")
    spsa = load(path)
    nulls = [f"{key}=null" for key in ("directions", "per_direction_batch_size", "method", "learning_rate")]
    backprop = load(path, ["optimizer=muon", *nulls])
    assert "batch_size" not in fixed_keys(spsa) and "batch_size" in fixed_keys(backprop)
    assert "directions" not in dump(backprop) and backprop.learning_rate
    assert changed(spsa, backprop) == [("estimator", "spsa", "backprop")]
    path.write_text(dump(backprop))
    assert load(path) == backprop and changed(backprop, load(path, ["gradient_checkpointing=false"])) == []


@pytest.mark.parametrize(("steps", "rate"), [(10, 0.022), (60, 0.022), (240, 0.011)])
def test_longer_runs_get_a_lower_default_rate(steps, rate, tmp_path):
    assert load(write_config(tmp_path, base="any", estimator="backprop", max_steps=steps)).rate_at(0) == rate


def test_plan_says_how_large_the_ledger_will_be(tmp_path, capsys):
    path = str(write_config(tmp_path, estimator="backprop", bytes_per_step=64_000, max_steps=100_000))
    plan(path, [], None, "8GiB", None, True)
    assert json.loads(capsys.readouterr().out)["ledger_bytes"] == 6_400_000_000
    plan(path, [], None, "8GiB", None, False)
    assert "6.0 GiB" in capsys.readouterr().out
