"""Advice that is followed works, keeps the meaning of a key, and comes without false errors."""

import dataclasses
import re

import pytest

from tests.support.advice import follow_all, loaded, problems, ways_out, write_inputs
from zoray.errors import ConfigError
from zoray.run_file.other_trainers.source import GivenKeys
from zoray.run_file.other_trainers.table import RULES, rule_for
from zoray.schema import RunConfig
from zoray.schema.names import meant

TEXTS = {"kind": "causal_lm", "train": "texts.jsonl", "text_column": "body"}
PAIRS = {"kind": "multiple_choice", "train": "pairs.jsonl", "prompt": "{prompt}", "choices": ["chosen", "rejected"]}
REWARDS = {"kind": "reward", "train": "prompts.jsonl", "reward": "zoray.rewards:exact"}

PLAIN = {"model": "model", "max_steps": 20, "task": TEXTS}
SPSA = PLAIN | {"method": "curvature"}
EVOLUTION = PLAIN | {"method": "evolution"}
ADAMW = PLAIN | {"optimizer": "adamw"}
GRPO = ADAMW | {"task": REWARDS}
RUNS = {
    "no recipe": PLAIN,
    "spsa": SPSA,
    "adamw": ADAMW | {"task": TEXTS | {"eval": "texts.jsonl"}},
    "muon": PLAIN | {"optimizer": "muon"},
    "dpo": ADAMW | {"task": PAIRS, "loss": "dpo"},
    "grpo": GRPO,
    "rewards by spsa": EVOLUTION | {"task": REWARDS},
}

USUAL_VALUES = {
    "model_name_or_path base_model model_name model_choice": ["model"],
    "model_revision revision_of_model": ["main"],
    "torch_dtype": ["bfloat16", "torch.float16", "auto", "float64"],
    "quantization_bit": [4, 8, 2],
    "bnb_4bit_quant_type quantization_type": ["nf4", "fp4"],
    "dataset_name dataset train_dataset train_file eval_dataset validation_file": ["texts.jsonl"],
    "datasets test_datasets pretraining_dataset": [[{"path": "texts.jsonl", "type": "completion", "field": "body"}]],
    "dataset_mixer": [{"owner/name": 0.5}],
    "dataset_mixture": [{"datasets": [{"id": "owner/name", "split": "train_sft"}]}],
    "dataset_text_field text_column dataset_prompt_column": ["body"],
    "max_length max_seq_length max_seq_len cutoff_len sequence_len block_size max_prompt_length max_prompt_len": [256],
    "chat_template chat_template_path chat_template_jinja template": ["{{ messages }}", "llama3", "tokenizer_default"],
    "chat_template_kwargs": [{"enable_thinking": False}],
    "adapter finetuning_type": ["lora", "qlora", "full"],
    "peft_config": [{"r": 4, "lora_alpha": 8, "lora_dropout": 0.1, "task_type": "CAUSAL_LM"}],
    "trl": [{"beta": 0.1, "num_generations": 4, "temperature": 0.7, "epsilon": 0.2, "use_vllm": True}],
    "model_init_kwargs": [{"dtype": "bfloat16", "trust_remote_code": True}],
    "r rank lora_r lora_rank lora_alpha alpha steps num_epochs epochs data_seed evals_per_epoch": [4],
    "per_device_train_batch_size micro_batch_size gradient_accumulation_steps": [1, 3, 16],
    "num_processes num_workers ray_num_workers num_generations max_completion_length max_new_tokens max_tokens": [4],
    "target_modules lora_target_modules lora_target": ["all", "q_proj,v_proj", ["q_proj"], r".*\.q_proj"],
    "zero_order_eps sigma": [0.01],
    "zo_sample zero_order_sample population_size generations_per_prompt gradient_acc_steps num_eval": [4],
    "rl stage": ["sft"],
    "optim": ["adamw_torch", "paged_adamw_8bit", "adafactor"],
    "lr zo_eps eps adam_eps rl_beta dpo_beta pref_beta temperature": [0.01],
    "lr_scheduler": ["cosine", "cosine_with_min_lr", "inverse_sqrt"],
    "deepspeed": ["zero3.json", "zero2.json"],
    "reward_funcs": [["accuracy"], ["rewards.short", "think_format_reward"]],
    "reward_weights": [[2.0]],
    "eval_strategy evaluation_strategy": ["steps", "epoch", "no"],
}
NEED_OTHERS = re.findall(
    r"\w+",
    """zero_order_optim linear_probing head_tuning non_diff optimize_acc dp_epsilon target_epsilon dp_delta target_delta
    dpzero_clip_threshold per_sample_max_grad_norm per_example_max_grad_norm""",
)
"""Keys that mean something only with a certain task or beside others, as in test_published_settings.py."""

VALUES = {name: values for names, values in USUAL_VALUES.items() for name in names.split()}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("advice")
    write_inputs(folder)
    return folder


def followed(folder, keys):
    return loaded(folder, follow_all(folder, keys))


@pytest.mark.release
@pytest.mark.parametrize("run", RUNS)
def test_each_advice_of_the_table_gives_a_run(run, folder):
    names = [name.replace("*", "x") for name in RULES if name not in (*RunConfig.model_fields, *NEED_OTHERS)]
    failed = {}
    seen = set()
    for name in names:
        if rule_for(name)(True, GivenKeys({}, folder)).effect == "refused":
            continue  # of a method that Zoray lacks
        if name not in VALUES and rule_for(name) in seen:
            continue
        seen.add(rule_for(name))
        for value in VALUES.get(name, [True, False]):
            try:
                followed(folder, RUNS[run] | {name: value})
            except (ConfigError, AssertionError) as error:
                failed[f"{name}: {value}"] = str(error)
    assert failed == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "wrong"),
    [
        (SPSA, {"learning_rat": 0.1}),
        (SPSA, {"shards": 1}),
        (SPSA, {"task": TEXTS | {"seed": 3}}),
        (SPSA, {"task": TEXTS | {"kind": "causal"}}),
        (SPSA, {"directions": 2.0}),
        (SPSA, {"learning_rate": "0,01"}),
        (SPSA, {"trust_remote_code": "no"}),
        (SPSA, {"weight_decay": None}),
        (SPSA, {"dtype": "fp16"}),
        (SPSA, {"report_to": ["wandb", "neptune"]}),
        (SPSA, {"report_to": ["none"]}),
        (SPSA, {"batch_size": 8}),
        (SPSA, {"warmup_ratio": 0.1}),
        (SPSA, {"adam_beta1": 0.8}),
        (SPSA, {"bytes_per_step": 1000}),
        (SPSA, {"quantization": {"bits": 4}}),
        (SPSA, {"memory": {"shards": 2}}),
        (SPSA, {"memory": {"offload": "cpu"}}),
        (SPSA, {"memory": {"nvme_path": "/fast"}}),
        (SPSA, {"memory": {"kind": "zero3", "shards": 2}, "gpus_per_replica": 2}),
        (PLAIN, {"trainable": "subspace", "trainable_tokens": ["<a>"]}),
        (PLAIN, {"trainable": "subspace", "memory": {"kind": "streamed"}}),
        (SPSA, {"method": "bold_driver"}),
        (SPSA, {"site_timeout": 5}),
        (SPSA, {"task": PAIRS, "beta": 0.1}),
        (EVOLUTION, {"task": REWARDS, "scale_rewards": "group"}),
        (EVOLUTION, {"task": REWARDS | {"samples": 4}}),
        (EVOLUTION, {"task": REWARDS | {"engine": "vllm"}}),
        (EVOLUTION, {"task": REWARDS, "objective": "accuracy"}),
        (ADAMW, {"optimizer": "adamw_bnb_8bit"}),
        (ADAMW, {"optimizer": "lion_32bit"}),
        (ADAMW, {"lr_scheduler_type": "cosine_with_min_lr"}),
        (ADAMW, {"lr_scheduler_type": "constant", "warmup_steps": 2}),
        (ADAMW, {"directions": 4}),
        (ADAMW, {"epsilon": 0.2}),
        (ADAMW, {"bytes_per_step": 1000}),
        (ADAMW, {"trainable": "full"}),
        (ADAMW, {"trainable": "subspace"}),
        (ADAMW, {"loss": "policy_gradient"}),
        (ADAMW, {"gradient_checkpointing": False, "memory": {"kind": "streamed"}}),
        (ADAMW, {"task": PAIRS, "objective": "accuracy"}),
        (ADAMW, {"task": PAIRS, "loss": "dpo", "beta": 0}),
        (PLAIN, {"task": PAIRS, "loss": "dpo", "optimizer": "muon"}),
        (GRPO, {"loss": "likelihood"}),
        (GRPO, {"beta": 0.1, "scale_rewards": "batch"}),
        (GRPO, {"task": REWARDS | {"samples": 1}}),
        (GRPO, {"max_completion_length": 1024}),
        (GRPO, {"task": REWARDS | {"engine": "vllm"}, "quantization": {"bits": 4}}),
    ],
    ids=lambda keys: "" if "model" in keys else str(keys)[-60:],
)
def test_each_way_out_of_an_error_of_the_schema_gives_a_run(run, wrong, folder):
    (problem,) = problems(folder, run | wrong)
    ways = ways_out(run | wrong, problem)
    assert ways, problem
    for keys in ways:
        assert problems(folder, keys) == [], problem


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "theirs", "step", "a_pass"),
    [
        (ADAMW, {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2}, 8, 4),
        (ADAMW, {"micro_batch_size": 2, "gradient_accumulation_steps": 2, "num_processes": 3}, 12, 2),
        (PLAIN, {"per_device_train_batch_size": 4, "optim": "adamw_torch"}, 4, 4),
        (GRPO, {"per_device_train_batch_size": 16, "gradient_accumulation_steps": 4, "num_generations": 8}, 8, 8),
        (GRPO, {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 8, "num_generations": 16}, 2, 2),
        (GRPO, {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 8, "num_processes": 4}, 32, 8),
        (GRPO, {"per_device_train_batch_size": 12, "num_processes": 2}, 3, 2),
        (GRPO, {"per_device_train_batch_size": 16}, 2, 2),
        (GRPO, {"per_device_train_batch_size": 16, "gradient_accumulation_steps": 4, "deepspeed": "zero3.json"}, 8, 2),
        (GRPO, {"per_device_train_batch_size": 16, "gradient_accumulation_steps": 4, "fsdp": "full_shard"}, 8, 2),
        (GRPO, {"per_device_train_batch_size": 16, "gradient_accumulation_steps": 4, "deepspeed": "zero2.json"}, 8, 8),
    ],
)
def test_a_step_keeps_its_size(run, theirs, step, a_pass, folder):
    config = followed(folder, run | theirs)
    assert (config.optimizer, config.batch_size, config.per_pass_batch_size) == ("adamw", step, a_pass)


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ({"load_in_4bit": True}, {"bits": 4}),
        ({"load_in_4bit": True, "bnb_4bit_quant_type": "fp4"}, {"bits": 4, "type": "fp4"}),
        ({"quantization_type": "nf4", "quantization_bit": 4}, {"bits": 4, "type": "nf4"}),
        ({"load_in_4bit": True, "bnb_config_kwargs": {"bnb_4bit_quant_type": "fp4"}}, {"bits": 4, "type": "fp4"}),
        ({"load_in_8bit": True, "bnb_4bit_quant_type": "nf4"}, {"bits": 8}),
        ({"load_in_4bit": False, "bnb_4bit_quant_type": "nf4"}, None),
    ],
)
def test_4_bits_keep_their_type(theirs, ours, folder):
    assert followed(folder, ADAMW | theirs).model_dump(exclude_none=True).get("quantization") == ours


def test_adapters_keep_their_scale(folder):
    lora = {"r": 16, "lora_alpha": 32, "use_rslora": True}
    assert followed(folder, ADAMW | {"trainable": {"lora": lora}}).trainable.lora.lora_alpha == 128
    assert (
        followed(folder, ADAMW | {"lora_r": 16, "lora_alpha": 32, "use_rslora": True}).trainable.lora.lora_alpha == 128
    )


def test_evaluations_keep_their_number(folder):
    assert followed(folder, RUNS["adamw"] | {"max_steps": 60, "evals_per_epoch": 6}).eval_steps == 10


@pytest.mark.parametrize(("theirs", "ours"), [("cosine_with_min_lr", "cosine"), ("polynomial", "linear")])
def test_a_schedule_keeps_falling(theirs, ours, folder):
    assert followed(folder, ADAMW | {"lr_scheduler_type": theirs}).lr_scheduler_type == ours


def test_a_whole_file_of_another_trainer_becomes_a_run_of_adamw(folder):
    theirs = {"model_name_or_path": "model", "dataset_name": "pairs.jsonl", "use_peft": True, "beta": 0.05}
    theirs |= {"per_device_train_batch_size": 4, "warmup_ratio": 0.1, "max_steps": -1}
    assert {problem.key for problem in problems(folder, theirs)} == theirs.keys() - RunConfig.model_fields.keys()
    config = followed(folder, theirs)
    assert (config.optimizer, config.loss, config.beta, config.max_steps) == ("adamw", "dpo", 0.05, 16)
    with pytest.raises(ConfigError, match="zoray init --from"):
        loaded(folder, theirs)


@pytest.mark.parametrize(
    ("keys", "wrong"),
    [
        (GRPO | {"num_generations": 4, "temperature": 0.7, "seed": "x"}, ["seed"]),
        (GRPO | {"task": {"train": "prompts.jsonl", "reward": "a:b"}, "num_generations": 4, "beta": 0.1}, []),
        (GRPO | {"task": REWARDS | {"kind": "rewrd"}, "num_generations": 4, "beta": 0.1}, ["task.kind"]),
        (ADAMW | {"task": {"train": "pairs.jsonl"}, "beta": 0.1, "sed": 1}, ["sed"]),
        (PLAIN | {"optimzer": "adamw", "batch_size": 8, "seed": "x"}, ["optimzer", "seed"]),
        ({"modle": "model", "task": TEXTS}, ["modle"]),
        ({"model": "model", "taks": TEXTS}, ["taks"]),
        ({"model": "model"}, [""]),
    ],
)
def test_an_error_brings_no_false_ones(keys, wrong, folder):
    assert [problem.key for problem in problems(folder, keys)] == wrong


@pytest.mark.parametrize(
    "wrong",
    [
        *(
            {name: 1}
            for name in ("lora_model_dir", "ref_model", "evals_per_epoch", "lr_scheduler_kwargs", "adam_beta3")
        ),
        *({name: 1} for name in ("eval_batch_size", "min_steps", "max_tokens", "beta2", "type", "val_steps")),
        {"template": "llama3"},
        {"dtype": "float64"},
        {"loss": "ipo"},
        {"report_to": "neptune"},
        {"directions": 4},
        {"memory": {"kind": "zero2"}},
        {"task": {"template": "sst5", "train": "texts.jsonl"}},
    ],
    ids=str,
)
def test_nothing_is_led_to_what_only_looks_alike(wrong, folder):
    (problem,) = problems(folder, ADAMW | wrong)
    assert "Did you mean" not in problem.advice


@pytest.mark.slow
def test_no_key_of_trl_or_peft_is_taken_for_a_typo_of_ours():
    import peft
    import trl

    classes = (trl.SFTConfig, trl.DPOConfig, trl.GRPOConfig, trl.ModelConfig, trl.ScriptArguments, peft.LoraConfig)
    theirs = {field.name for config in classes for field in dataclasses.fields(config)}
    others = theirs - RunConfig.model_fields.keys() - RULES.keys()
    assert others and {name for name in others if meant(name, RunConfig.model_fields)} == set()
