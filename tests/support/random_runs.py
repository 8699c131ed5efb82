"""Draws valid run files at random, and writes the tiny models and the data that they name."""

from __future__ import annotations

import json
import random
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from pydantic import ValidationError

from tests.support.families import FAMILIES, load_plain
from tests.support.four_bits import quantize
from tests.support.paths import ROOT
from zoray.schema import RunConfig
from zoray.spsa.methods import METHODS

NEW_TOKENS = 3

_MODELS = {name: FAMILIES[name] for name in ("Llama 3", "Qwen3", "Qwen3-MoE", "gpt-oss", "Phi-2", "LFM2", "Command A")}
_MODELS |= {"GPT-2": ("GPT2LMHeadModel", {}), "BERT": ("BertForMaskedLM", {})}
_SIZES = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4, "head_dim": 16}
_SIZES |= {"vocab_size": 2056, "pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 0, "initializer_range": 0.1}
_CHAT = "{% for m in messages %}<{{m.role}}>{{m.content}}<end>{% endfor %}{{'<assistant>' if add_generation_prompt}}"

_WITH_SCALES = ["nf4", "double", "groups"]
_STORED_FORMS = [*_WITH_SCALES, "int8", "fp8", "gptq", "awq", "actorder"]

_CLASSIFICATIONS = [
    {"kind": "classification"},
    {"kind": "classification", "label_column": "tags", "multi_label": True},
    {"kind": "classification", "prompt": "{text} is <mask>", "label_words": {"0": "not", "1": "the", "2": "a"}},
]
_PAIRS = {"kind": "multiple_choice", "prompt": "{text}", "choices": ["answer", "other"], "answer": "answer"}
_ANSWERS = {"kind": "causal_lm", "prompt": "{text}", "text_column": "answer"}
_TASKS = [
    *_CLASSIFICATIONS,
    *(task | {"chat": chat} for task in (_PAIRS, _ANSWERS) for chat in (False, True)),
    {"kind": "causal_lm", "max_length": 16},
    {"kind": "generation", "prompt": "{text}", "max_new_tokens": NEW_TOKENS},
    {"kind": "reward", "prompt": "{text}", "max_new_tokens": NEW_TOKENS, "reward": "drawn_reward:length"},
]
_LORAS = ["lora", {"lora": {"target_modules": "all-linear"}}, {"lora": {"freeze_a": True}}]
_TRAINABLES = [None, *_LORAS, "calibrated", "subspace", "scales", "full", "bias_and_norm", "head"]

# The values of each key. None leaves it out.
_SPSA = {
    "method": [*METHODS, *[None] * len(METHODS)],
    "directions": [8, {"0": 8, "4": 12}],
    "find_rate": [None, None, True],
    "directions_per_pass": [4],
    "per_direction_batch_size": [2],
}
_BACKPROP = {
    "optimizer": ["adamw", "adamw", "muon"],
    "batch_size": [2, 4, {"0": 2, "2": 4, "4": 5}],
    "per_pass_batch_size": [2],
    "backprop_blocks": [None, None, 1],
    "warmup_steps": [None, 2],
}
_ANY_RUN = {
    "dtype": [None, None, None, None, "bfloat16", "float16"],
    "weight_decay": [None, None, 0.1],
    "eval_steps": [None, 3],
    "load_best_model_at_end": [None, True],
    "layers": [None, None, None, None, 1],
    "quantization": [None, None, None, {"bits": 4}, {"bits": 8}],
    "delay": [None, None, None, 1, 2],
    "grow": [None, None, None, "noise", "replicas"],
    "save_steps": [None, None, 2, 5],
    "save_total_limit": [None, None, 1, 2],
    "compact": [None, None, True],
    "snapshot_dir": [None, None, "elsewhere"],
    "memory": [None, {"max_tokens": 20}, {"kind": "streamed"}, {"kind": "zero3", "shards": 2}],
}


@dataclass(frozen=True)
class Draw:
    """A run.

    Attributes:
        stored: The form in which the checkpoint comes quantized, if it does.
        from_adapter: Whether `model` names an adapter of the checkpoint.
        keys: The run file, without its paths.
    """

    family: str
    stored: str | None
    from_adapter: bool
    in_bucket: bool
    keys: dict[str, Any]

    @property
    def store(self) -> str:
        return self.keys.get("memory", {}).get("kind", "resident")


def draw(seed: int) -> Draw:
    """Return a run that validation accepts, and that its model's documented limits allow."""
    rng = random.Random(seed)
    trainable = rng.choice(_TRAINABLES)  # only once, or those with many conflicts would be rare
    while True:
        stored = rng.choice(_STORED_FORMS) if rng.random() < 0.3 else None
        family = rng.choice(["Llama 3", "Qwen3"] if stored else list(_MODELS))
        task = rng.choice(_CLASSIFICATIONS if family == "BERT" or trainable == "head" else _TASKS)
        choices = {"trainable": [trainable]} | rng.choice([_SPSA, _BACKPROP]) | _ANY_RUN
        if "choices" in task and "optimizer" in choices:
            choices["loss"] = ["dpo", "dpo", "likelihood"]
        keys = {key: value for key, values in choices.items() if (value := rng.choice(values)) is not None}
        keys |= {"task": task | {"train": "train.jsonl", "eval": "eval.jsonl"}, "max_steps": 7, "replicas": 1}
        if "method" in keys and METHODS[keys["method"]].default_learning_rate is None:
            keys["learning_rate"] = 1e-4
        from_adapter = trainable in (None, "lora") and rng.random() < 0.6
        run = Draw(family, stored, from_adapter, in_bucket=rng.random() < 0.15, keys=keys)
        with suppress(ValidationError):
            if _suits_its_model(run, RunConfig.model_validate(keys | {"model": family})):
                return run


def _suits_its_model(run: Draw, config: RunConfig) -> bool:
    if run.stored and (config.quantization or not config.has_adapter):
        return False
    if run.family in ("LFM2", "Command A") and config.task.architecture == "classifier":  # transformers has none
        return False
    if run.family == "Command A" and config.trainable_name == "head":  # it scales its logits
        return False
    if config.layers and (run.family == "LFM2" or run.from_adapter or config.backprop_blocks):
        return False
    if config.trainable_name == "scales":
        return run.family not in ("Qwen3-MoE", "gpt-oss") and bool(config.quantization or run.stored in _WITH_SCALES)
    return True


def base_of(run: Draw, models: Path) -> Path:
    """Return the run's checkpoint in the folder `models`, where it is written for the first run that needs it."""
    plain = models / run.family
    if not plain.exists():
        name, settings = _MODELS[run.family]
        model_class = getattr(transformers, name)
        torch.manual_seed(0)
        model_class(model_class.config_class(**deepcopy(settings | _SIZES))).save_pretrained(plain)
        tokenizer = transformers.AutoTokenizer.from_pretrained(ROOT / "tests" / "model", chat_template=_CHAT)
        markers = ["<user>", "<assistant>", "<end>"]
        tokenizer.add_special_tokens({"mask_token": "<mask>", "extra_special_tokens": markers})
        tokenizer.save_pretrained(plain)
    base = models / f"{run.family} {run.stored}" if run.stored else plain
    if not base.exists():
        quantize(plain, run.stored, base)
    return base


def write_run(run: Draw, models: Path, folder: Path) -> str:
    """Write the run file and its inputs into a folder, and return its path."""
    model = base_of(run, models)
    if run.from_adapter:
        torch.manual_seed(0)
        layers = r".*\.(q_proj|c_attn|query)"
        settings = peft.LoraConfig(r=2, target_modules=layers, init_lora_weights=False)
        settings.fan_in_fan_out = run.family == "GPT-2"
        adapted = peft.get_peft_model(load_plain(models / run.family), settings)
        adapted.peft_config["default"].base_model_name_or_path = str(model)
        model = folder / "first adapter"
        adapted.save_pretrained(model)
    rng = random.Random(0)
    for split, rows in (("train", 32), ("eval", 4)):
        (folder / f"{split}.jsonl").write_text("".join(json.dumps(_row(row, rng)) + "\n" for row in range(rows)))
    (folder / "drawn_reward.py").write_text("def length(answers):\n    return [len(a.strip()) / 10 for a in answers]\n")
    (folder / "run.yaml").write_text(json.dumps(run.keys | {"model": str(model)}))
    return str(folder / "run.yaml")


def _row(number: int, rng: random.Random) -> dict[str, Any]:
    words = ["file", "list", "name", "value", "object", "string"]
    label = number % 3
    text = " ".join([*rng.choices(words, k=2 + number % 7), words[label]])
    return {"text": text, "label": label, "tags": words[label:3], "answer": f"the {words[label]}", "other": "is not"}
