"""What one command or spelling accepts, the others accept too."""

import os

import pytest

from launch.doctor.sample import sample_config
from launch.training.tune import _load
from tests.support.advice import write_inputs
from zoray.config import load
from zoray.errors import ConfigError
from zoray.run_file.load import RunFile, dump
from zoray.schema.fixed import changed

TEXTS = "model: model\noptimizer: adamw\ntask: {train: texts.jsonl, eval: texts.jsonl, score_trained_rows: true}\n"
REWARDS = (
    "model: model\noptimizer: adamw\nmax_steps: 2\ntask: {prompts: prompts.jsonl, reward: 'zoray.rewards:exact'}\n"
)


@pytest.fixture
def file(tmp_path):
    write_inputs(tmp_path)
    (tmp_path / "run.yaml").write_text(TEXTS)
    return tmp_path / "run.yaml"


def resumed(config, folder, *overrides):
    (folder / "config.yaml").write_text(dump(config))
    return load(folder / "config.yaml", overrides, stored=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (["max_steps=20", "eval_steps=0.25", "save_steps=0.5"], {"eval_steps": 5, "save_steps": 10}),
        (["max_steps=100", "eval_steps=0.07", "save_steps=0.001"], {"eval_steps": 7, "save_steps": 1}),
        (["max_steps=-1", "num_train_epochs=3", "eval_steps=0.5"], {"max_steps": 24, "eval_steps": 12}),
        (["max_steps=-1"], {"max_steps": 32}),
        (["task.max_length=64", "trainable.lora.r=4", "quantization.bits=4"], {"max_steps": 32}),
    ],
)
def test_files_overrides_and_all_commands_read_keys_alike(keys, expected, file):
    config = RunFile(file, keys).complete()  # train, preview, plan, render, submit, doctor
    assert {name: getattr(config, name) for name in expected} == expected
    assert load(file, keys) == _load(str(file), keys)[0] == resumed(config, file.parent, *keys) == config
    file.write_text(TEXTS + "".join(f"{key.replace('=', ': ')}\n" for key in keys))
    assert RunFile(file).complete() == config


def test_a_key_in_both_spellings_is_refused(file):
    file.write_text(TEXTS + "task.eval: pairs.jsonl\n")
    with pytest.raises(ConfigError, match="twice"):
        load(file)


@pytest.mark.parametrize("value", ["0", "0.0", "2.5", "-0.5"])
def test_an_interval_is_whole_or_a_share(value, file):
    with pytest.raises(ConfigError, match="eval_steps"):
        RunFile(file, [f"eval_steps={value}"])


@pytest.mark.parametrize(
    ("in_file", "override"), [("num_generations", "task.samples"), ("task.samples", "num_generations")]
)
def test_an_override_wins_over_another_name_of_its_key(in_file, override, file):
    file.write_text(f"{REWARDS}{in_file}: 4\n")
    config = RunFile(file, [f"{override}=6", f"task.train={file.parent}/texts.jsonl"]).complete()
    assert config.task.samples == 6 and config.task.train.endswith("texts.jsonl")
    moved = resumed(config, file.parent, "num_generations=6", f"task.prompts={file.parent}/prompts.jsonl")
    assert changed(config, moved) == [] and moved.task.train.endswith("prompts.jsonl")


@pytest.mark.parametrize("first", [[], ["num_train_epochs=2"]])
def test_resume_takes_more_epochs_as_or_resume_does(first, file):
    constant = load(file, ["lr_scheduler_type=constant", *first])
    longer = resumed(constant, file.parent, "num_train_epochs=5")
    assert longer.max_steps == 40 and changed(constant, longer) == []
    falling = load(file, first)
    assert changed(falling, resumed(falling, file.parent, "num_train_epochs=5"))


def test_the_doctor_recognizes_data_without_a_run_file(file):
    assert sample_config([f"task.train={file.parent}/pairs.jsonl", "optimizer=adamw"]).loss == "dpo"
    assert sample_config(["max_steps=-1"]).max_steps == 2


def test_tune_takes_its_run_file_from_a_pipe(file):
    config = load(file)
    reader, writer = os.pipe()
    os.write(writer, dump(config).encode())
    os.close(writer)
    try:
        assert _load(f"/dev/fd/{reader}", [])[0] == config
    finally:
        os.close(reader)
