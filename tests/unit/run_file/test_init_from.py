"""`zoray init --from` turns the run files of other trainers into ours, and says what it left out."""

import contextlib
import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from launch.cli import app
from launch.preparing.init import init
from tests.support.advice import write_inputs
from zoray.errors import ConfigError, RunError
from zoray.run_file.conversion import convert
from zoray.run_file.differences import DIFFERENCES
from zoray.run_file.load import RunFile
from zoray.run_file.other_trainers.table import RULES
from zoray.run_file.yaml12 import Document, dump_yaml, parse, read_document
from zoray.schema import RunConfig

TRL = "model_name_or_path: model\ndataset_name: texts.jsonl\n"

AXOLOTL = """\
base_model: model
datasets:
  - {path: texts.jsonl, type: {field_instruction: prompt, field_output: completion}}
test_datasets: [{path: texts.jsonl}]
adapter: qlora
load_in_4bit: true
lora_model_dir:
lora_r: 16
lora_alpha: 8
peft_use_rslora: true
lora_target_linear: true
sequence_len: 300
sample_packing: true
micro_batch_size: 2
gradient_accumulation_steps: 4
num_epochs: 2
evals_per_epoch: 4
optimizer: adamw_bnb_8bit
learning_rate: 2e-4
weight_decay:
bf16: auto
gradient_checkpointing: offload
flash_attention: yes
fsdp: [full_shard]
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    write_inputs(tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def converted(text, *overrides, name="theirs.yaml"):
    """Return the run, which is written to a folder of its own and loaded from a third one."""
    Path(name).write_text(text)
    init("chat", Path("ours"), Path(name))
    path = Path("ours/run.yaml").resolve()
    with contextlib.chdir("/"):
        return RunFile(path, overrides).complete()


def listed(report):
    """Return the keys under each heading of a report."""
    sections = re.findall(r"^(\S.*):\n((?:  .*\n)+)", report, re.MULTILINE)
    return {heading: " ".join(re.findall(r"^  - ([^:]*)", text, re.MULTILINE)) for heading, text in sections}


def test_sft_of_trl_keeps_the_defaults_of_trl():
    config = converted(TRL + "use_peft: true\n")
    assert (config.optimizer, config.learning_rate, config.batch_size, config.max_steps) == ("adamw", 2e-5, 8, 24)
    assert config.trainable.lora.model_dump(exclude={"freeze_a"}) == {"r": 16, "lora_alpha": 32, "target_modules": None}


def test_the_batch_follows_the_replicas_as_it_follows_their_devices(capsys):
    assert converted(TRL).grow == "replicas" and "grow: replicas" in capsys.readouterr().out
    assert re.search("(?m)^grow: replicas +# ", Path("ours/run.yaml").read_text())
    for extra in ("grow: false\n", "privacy: {epsilon: 3}\nmax_steps: 2\n"):
        Path("theirs.yaml").write_text(TRL + extra)
        assert not convert(Path("theirs.yaml"), Path()).keys.get("grow")


@pytest.mark.parametrize(
    ("theirs", "names"),
    [
        (TRL, {"assistant_turns", "as_generated", "thinking_by_data", "packed_documents"}),
        (TRL + "dataset_text_field: text", {"packed_documents"}),
        (TRL + "num_generations: 4", {"summed_tokens"}),
        (TRL + "num_generations: 4\nscale_rewards: none", {"summed_tokens", "unscaled_advantages"}),
        (AXOLOTL, set()),
    ],
)
def test_the_report_has_the_differences_from_trl_that_apply(theirs, names, capsys):
    Path("theirs.yaml").write_text(theirs)
    init("chat", Path("ours"), Path("theirs.yaml"))
    report = " ".join(capsys.readouterr().out.split())
    assert {difference.name for difference in DIFFERENCES if str(difference) in report} == names


def test_texts_beside_labels_stay_texts():
    Path("reviews.csv").write_text("text,label\ngood,1\nbad,0\n")
    theirs = TRL.replace("texts.jsonl", "reviews.csv") + "dataset_text_field: text\nmax_steps: 2\n"
    assert converted(theirs).task.kind == "causal_lm"


@pytest.mark.slow
def test_the_defaults_are_those_of_the_installed_trl():
    import trl

    for name, theirs in (("sft", trl.SFTConfig), ("dpo", trl.DPOConfig), ("grpo", trl.GRPOConfig)):
        Path(f"{name}.yaml").write_text(TRL + "use_peft: true\n")
        keys = convert(Path(f"{name}.yaml"), Path()).keys
        for key in keys.keys() & {"learning_rate", "num_train_epochs", "lr_scheduler_type", "scale_rewards"}:
            assert keys[key] == getattr(theirs, key)
        assert keys["trainable"]["lora"]["r"] == trl.ModelConfig.lora_r
    assert keys["task"]["max_new_tokens"] == trl.GRPOConfig.max_completion_length


def test_dpo_on_all_weights_becomes_lora_with_a_rate_for_it(capsys):
    config = converted(TRL.replace("texts", "pairs") + "beta: 0.05\nlearning_rate: 5.0e-7\nmax_steps: -1\n")
    assert (config.loss, config.beta, config.has_adapter) == ("dpo", 0.05, True) and config.learning_rate > 1e-5
    assert "learning_rate" in listed(capsys.readouterr().out)["Left out or replaced, which changes the run"]


def test_grpo_counts_prompts_and_finds_its_rewards(folder):
    Path("mine.py").write_text("def short(completions):\n    return [-len(text) for text in completions]\n")
    config = converted(
        TRL.replace("texts", "prompts") + "reward_funcs: [mine.short]\nnum_generations: 4\nepsilon: 0.2\n"
        "per_device_train_batch_size: 8\ngradient_accumulation_steps: 4\nmax_completion_length: 1024\n"
    )
    assert (config.batch_size, config.per_pass_batch_size, config.task.samples) == (8, 8, 4)
    assert (config.task.max_new_tokens, config.task.max_length, config.scale_rewards) == (1024, 1536, "group")
    assert (config.task.reward, Path(config.task.functions_dir).resolve()) == ("mine:short", folder)


def test_reward_models_come_before_the_functions_and_keep_their_folders(folder):
    Path("theirs.yaml").write_text(TRL + "reward_model_name_or_path: model\nreward_funcs: [owner/rm-0.5B, a.short]\n")
    assert convert(Path("theirs.yaml"), Path()).keys["task"]["reward"] == ["./model", "owner/rm-0.5B", "a:short"]
    assert convert(Path("theirs.yaml"), Path("ours")).keys["task"]["reward"][0] == "../model"


def test_axolotl(capsys):
    config = converted(AXOLOTL)
    assert config.trainable.lora.model_dump(exclude={"freeze_a"}) == {
        "r": 16,
        "lora_alpha": 32,
        "target_modules": "all-linear",
    }
    assert (config.batch_size, config.per_pass_batch_size, config.max_steps, config.eval_steps) == (8, 2, 16, 2)
    assert (config.lr_scheduler_type, config.learning_rate, config.quantization.bits) == ("cosine", 2e-4, 4)
    assert (config.task.text_column, config.task.max_length) == ("completion", 300)
    to_do, changed, _, needless = listed(capsys.readouterr().out).values()
    assert "fsdp" in to_do and "sample_packing" in changed and "flash_attention" in needless


SHARDED = {"kind": "zero3", "shards": 2}
OFFLOADED = SHARDED | {"offload": "cpu"}
ZERO3 = {"zero_optimization": {"stage": 3, "offload_param": {"device": "cpu"}}}
QLORA = {"use_peft": True, "load_in_4bit": True}
REWARDS = {"reward_funcs": ["zoray.rewards:exact"], "use_peft": True, "use_vllm": True}


@pytest.mark.parametrize(
    ("keys", "memory"),
    [
        (QLORA | {"fsdp": ["full_shard", "auto_wrap"]}, SHARDED),
        (QLORA | {"deepspeed": "zero3.json"}, SHARDED),
        (QLORA | REWARDS | {"fsdp": "full_shard"}, SHARDED),  # vLLM does not take the quantization
        ({"fsdp": "full_shard", "memory": {"max_tokens": 64}}, SHARDED | {"max_tokens": 64}),
        ({"fsdp": "full_shard offload"}, OFFLOADED),
        ({"fsdp": "full_shard", "fsdp_config": {"fsdp_offload_params": True}}, OFFLOADED),
        ({"fsdp_config": {"offload_params": True}}, OFFLOADED),
        ({"fsdp_config": {"offload_params": False}}, SHARDED),
        ({"deepspeed": "missing/ds_z3_offload_config.json"}, OFFLOADED),
        ({"deepspeed": "ds_config.json"}, OFFLOADED),
        ({"deepspeed": ZERO3}, OFFLOADED),
        ({"deepspeed": "missing/ds_z2_config.json"}, None),
        ({"fsdp": "no_shard"}, None),
    ],
)
def test_sharding_and_offloading_are_converted(keys, memory):
    Path("ds_config.json").write_text(json.dumps(ZERO3))
    Path("theirs.yaml").write_text(TRL + dump_yaml(keys))
    result = convert(Path("theirs.yaml"), Path("ours")).keys
    assert result.get("memory") == memory and ("quantization" in result) == ("load_in_4bit" in keys)


@pytest.mark.parametrize(
    ("keys", "name"),
    [
        (REWARDS | {"fsdp": "full_shard"}, "fsdp"),
        ({"deepspeed": "missing.json"}, "deepspeed"),
        ({"use_peft": True, "lora_target_linear": True, "lora_target_modules": ["lm_head"]}, "lora_target_modules"),
    ],
)
def test_what_cannot_be_converted_is_reported(keys, name):
    Path("theirs.yaml").write_text(TRL + dump_yaml(keys))
    conversion = convert(Path("theirs.yaml"), Path("ours"))
    assert "memory" not in conversion.keys and dict(conversion.advised)[name].effect != "same"


def test_llama_factory_finds_its_data_in_the_registry():
    Path("data").mkdir()
    Path("data/rated.jsonl").write_text('{"question": "Day?", "good": "Monday.", "bad": "No."}\n' * 16)
    columns = {"prompt": "question", "chosen": "good", "rejected": "bad"}
    Path("data/dataset_info.json").write_text(json.dumps({"rated": {"file_name": "rated.jsonl", "columns": columns}}))
    config = converted("model_name_or_path: model\nstage: dpo\ndataset: rated\nlora_rank: 4\npref_beta: 0.2\n")
    assert (config.loss, config.beta, config.task.choices, config.max_steps) == ("dpo", 0.2, ["good", "bad"], 6)
    assert config.trainable.lora.model_dump(exclude={"freeze_a"}) == {
        "r": 4,
        "lora_alpha": 8,
        "target_modules": "all-linear",
    }


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("dataset_name: a/b\ndataset_config: c\neval_strategy: steps", {"train": "a/b:c:train", "eval": "a/b:c:test"}),
        ("dataset_name: a/b\neval_strategy: no\neval_steps: 5", {"train": "a/b"}),
        (
            "datasets: [{path: a/b, split: 'dev[:5%]'}, {path: json, data_files: [c.json]}]",
            {"train": ["a/b:dev", "c.json"]},
        ),
        (
            "dataset_mixer: {a/b: 1}\ndataset_splits: [train_x, test_x]\ndo_eval: true",
            {"train": "a/b:train_x", "eval": "a/b:test_x"},
        ),
    ],
)
def test_data_sets_of_the_hub_are_named_and_not_fetched(theirs, ours):
    Path("theirs.yaml").write_text(f"model_name_or_path: model\n{theirs}\n")
    assert convert(Path("theirs.yaml"), Path()).keys["task"] == ours


def test_a_file_that_is_partly_ours_keeps_our_defaults():
    config = converted("model: model\ntask: {train: texts.jsonl}\noptimizer: adamw\nlora_r: 4\nmax_seq_length: 99\n")
    assert (config.trainable.lora.r, config.task.max_length, config.batch_size, config.max_steps) == (4, 99, 8, 32)


def test_every_key_is_kept_or_listed_and_no_secret_is_copied(capsys):
    extra = {"hub_token": "SECRET", "adapter_name_or_path": "a,b", "brand_new": "SECRET", "odd\nseed: 7\x1b": 1}
    assert converted(TRL + dump_yaml(extra)).seed == 0
    for text in (capsys.readouterr().out, Path("ours/run.yaml").read_text()):
        assert all(name[:3] in text for name in extra) and "SECRET" not in text and "\x1b" not in text


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (TRL + "stage: kto\n", "kto.*line 3"),
        (TRL + "use_peft: true\nlearning_rate: fast\n", "learning_rate.*line 4"),
        ("num_processes: 8\nmixed_precision: bf16\n", "no model"),
        ("model_name_or_path: model\n", "no training data"),
    ],
)
def test_nothing_is_written_of_what_cannot_be_converted(text, said):
    with pytest.raises(ConfigError) as caught:
        converted(text)
    assert re.search(said, str(caught.value), re.DOTALL) and not Path("ours").exists()


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("value", ["x", "-1", ".inf", "true", "[[1], {a: 1}]", "{a: [1]}"])
def test_an_odd_value_of_any_key_is_converted_or_refused(value, monkeypatch):
    names = {rule: name.replace("*", "x") for name, rule in RULES.items()}
    bases = [parse(TRL + extra, "") for extra in ("use_peft: true", "rl: grpo\nsequence_len: 9")]
    odd = parse(value, "")
    outcomes = set()
    for data in ({**base, name: odd} for base in bases for name in (*names.values(), *RunConfig.model_fields)):
        monkeypatch.setattr(f"{convert.__module__}.read_document", lambda path, data=data: Document("theirs", data))
        try:
            outcomes.add(convert(Path("theirs.yaml"), Path()).keys.get("optimizer"))
        except ConfigError:
            outcomes.add("refused")
    assert outcomes >= {"adamw", "refused"}


def test_the_command_overwrites_nothing():
    Path("theirs.yaml").write_text(TRL)
    assert CliRunner().invoke(app, ["init", "--from", "theirs.yaml"]).exit_code == 0
    assert read_document(Path("run.yaml")).data["model"] == "model"
    assert isinstance(CliRunner().invoke(app, ["init", "--from", "theirs.yaml"]).exception, RunError)
    assert isinstance(CliRunner().invoke(app, ["init", "reward", "--from", "theirs.yaml"]).exception, ConfigError)
