"""`zoray.train` takes the arguments of TRL's trainers that have one meaning, and names our keys for the others."""

import enum
import re
import tempfile
from pathlib import Path

import numpy as np
import pytest
import torch
from peft import IA3Config, LoraConfig
from transformers import BitsAndBytesConfig, TrainerCallback, TrainingArguments

from launch.program.arguments import as_arguments
from tests.support.paths import MODEL
from zoray.errors import ConfigError
from zoray.run_file.load import RunFile

ROWS = [{"prompt": "Return the", "completion": " list."}] * 4


# As in a script. With code of this file, a run would store all the modules that it imports.
SCRIPT = {"__name__": "__main__"}
exec("class Game:\n def reset(self, **row): pass\ndef short(completions): return [0] * len(completions)", SCRIPT)
Game = SCRIPT["Game"]
short = SCRIPT["short"]


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def config_of(**keys):
    keys = {"model": MODEL, "max_steps": 2, "train_dataset": ROWS, **keys}
    inputs = Path(tempfile.mkdtemp(dir=Path.cwd())) / "inputs"
    return RunFile(None, as_arguments(keys, {}, None, inputs).overrides).complete()


def refusal(**keys):
    with pytest.raises(ConfigError) as caught:
        config_of(**keys)
    return f"{caught.value.what} {caught.value.advice}"


def test_data_and_code_go_into_the_task_and_imply_adamw():
    config = config_of(eval_dataset=ROWS, reward_funcs=[short], tools=[short], environment_factory=Game)
    task = config.task
    assert task.eval and task.reward == task.tools and task.environment.endswith(":Game")
    assert (config.estimator, config.optimizer) == ("backprop", "adamw")
    assert config_of(method="curvature", directions=4).estimator == "spsa"
    assert config_of(optimizer="muon").optimizer == "muon"


def test_a_trainers_defaults_mean_nothing():
    unset = {"args": None, "callbacks": [], "optimizers": (None, None), "peft_config": None, "eval_dataset": None}
    assert config_of(**unset).task.eval is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "given",
    [
        lambda lora: {"peft_config": lora},
        lambda lora: {"peft_config": lora.to_dict()},
        lambda lora: {"trainable": lora},
        lambda lora: {"trainable": {"lora": lora}},
        lambda lora: {"trainable.lora": lora.to_dict()},
    ],
)
def test_a_lora_config_keeps_its_settings_and_defaults(given):
    lora = config_of(
        **given(LoraConfig(r=4, target_modules=["v_proj", "q_proj"], task_type="CAUSAL_LM"))
    ).trainable.lora
    assert (lora.r, lora.lora_alpha, lora.target_modules) == (4, 8, ["q_proj", "v_proj"])
    assert config_of(**given(LoraConfig())).trainable.lora.target_modules is None


@pytest.mark.parametrize(
    "setting",
    [
        {"lora_dropout": 0.1},
        {"use_dora": True},
        {"use_rslora": True},
        {"init_lora_weights": False},
        {"layers_to_transform": 0},
        {"rank_pattern": {"q_proj": 2}},
        {"modules_to_save": ["lm_head"]},
        {"exclude_modules": ["q_proj"]},
    ],
    ids=str,
)
def test_no_setting_of_a_lora_config_is_dropped(setting):
    assert next(iter(setting)) in refusal(peft_config=LoraConfig(**setting))


def test_bitsandbytes_keeps_its_own_default_type():
    config = config_of(quantization_config=BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_compute_dtype=torch.bfloat16))
    assert (config.quantization.bits, config.quantization.type, config.dtype) == (4, "fp4", "bfloat16")
    double = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_use_double_quant=True)
    assert "bnb_4bit_use_double_quant" in refusal(quantization_config=double)


def test_values_of_other_libraries_become_plain():
    schedule = enum.Enum("Schedule", {"COSINE": "cosine"}).COSINE
    keys = {
        "dtype": torch.bfloat16,
        "lr_scheduler_type": schedule,
        "seed": np.int64(3),
        "weight_decay": torch.tensor(0.5),
    }
    config = config_of(**keys, reward_funcs=short, task={"reward_weights": np.array([2.0]), "stop": {"b", "a"}})
    assert (config.dtype, config.lr_scheduler_type, config.seed, config.weight_decay) == ("bfloat16", "cosine", 3, 0.5)
    assert (config.task.reward_weights, config.task.stop) == ([2.0], ["a", "b"])


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"processing_class": object(), "callbacks": [TrainerCallback()]}, "folder.*report_to"),
        ({"formatting_func": str}, "task.prompt"),
        ({"peft_config": IA3Config()}, "IA3"),
        ({"peft_config": LoraConfig(), "trainable.lora.r": 2}, "peft_config.*trainable.lora.r"),
        ({"task": {"prompts": ROWS}}, "train_dataset.*task.prompts"),
        ({"reward_funcs": {short}}, "task.reward.*set"),
        ({"teacher_model": torch.nn.Linear(1, 1)}, "save_pretrained"),
        ({"brand_new": object()}, "no key brand_new"),
        ({"args": object()}, "as keys"),
    ],
)
def test_a_refusal_names_what_to_write(keys, said):
    assert re.search(said, refusal(**keys), re.DOTALL)


def followed(advice):
    """Return the keys that the advice on `args` says to write."""
    return eval(f"dict({re.search('Write (.*), and add', advice)[1]})")


def test_training_arguments_are_spelled_out():
    arguments = TrainingArguments(
        "out", use_cpu=True, gradient_accumulation_steps=2, lr_scheduler_type="cosine", neftune_noise_alpha=5
    )
    arguments.hub_token = "SECRET"
    advice = refusal(args=arguments, peft_config=LoraConfig())
    config = config_of(**followed(advice))
    assert (config.learning_rate, config.batch_size, config.lr_scheduler_type) == (5e-5, 16, "cosine")
    assert "neftune_noise_alpha" in advice and "hub_token" in advice and "SECRET" not in advice


@pytest.mark.slow
def test_the_configurations_of_trl_are_spelled_out():
    import trl

    lora = {"peft_config": LoraConfig()}
    advice = refusal(args=trl.GRPOConfig(use_cpu=True, num_generations=4, top_p=0.9, beta=0.04), **lora)
    config = config_of(**followed(advice), reward_funcs=short)
    assert (config.task.samples, config.batch_size, config.beta, config.scale_rewards) == (4, 2, 0.04, "group")
    assert "top_p" in advice and "generation_batch_size" not in advice
    assert followed(refusal(args=trl.DPOConfig(use_cpu=True), **lora))["loss"] == "dpo"
    advice = refusal(args=trl.SFTConfig(use_cpu=True, packing=True, max_length=None))
    assert all(name in advice for name in ("packing", "max_length: None", "no peft_config", "learning_rate"))
