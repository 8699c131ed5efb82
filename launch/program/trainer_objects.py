"""Turns the arguments of TRL's and transformers' trainers into our keys, or says what to write in their place."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Any

from zoray.errors import ConfigError
from zoray.run_file.conversion import convert_document
from zoray.run_file.other_trainers.rules import OTHER_BNB_SETTINGS, PACKED
from zoray.run_file.other_trainers.source import GivenKeys, mapping
from zoray.run_file.yaml12 import Document

_RENAMED = {
    "train_dataset": "task.train",
    "eval_dataset": "task.eval",
    "reward_funcs": "task.reward",
    "tools": "task.tools",
    "environment_factory": "task.environment",
    "teacher_model": "teacher",
}

_TOKENIZER = (
    "If it is the tokenizer in the model's folder, leave it out. If you have changed it, save it there with "
    "save_pretrained, or give its template in task.chat_template."
)
_OPTIMIZER = 'Write optimizer="adamw" with learning_rate and lr_scheduler_type, or give a class (docs/python.md).'
_METRICS = "An evaluation has the task's own metrics, and an export can be scored in any way."

_REFUSED = {
    "processing_class": _TOKENIZER,
    "tokenizer": _TOKENIZER,
    "reward_processing_classes": "Save a reward model with its tokenizer, and name it in task.reward.",
    "data_collator": f"If it only pads, leave it out. The rows, or task.prompt, say what is trained. {PACKED}",
    "formatting_func": f"Write the format as task.prompt, or apply the function to the rows of task.train. {PACKED}",
    "callbacks": "No code runs between steps. Use report_to, or wait=False and the run's status.",
    "compute_metrics": _METRICS,
    "preprocess_logits_for_metrics": _METRICS,
    "compute_loss_func": "Give a class in the key loss (docs/python.md).",
    "optimizers": _OPTIMIZER,
    "optimizer_cls_and_kwargs": _OPTIMIZER,
    "ref_model": "The reference is always the model as the run begins. If this is that model, leave it out.",
    "model_init": "Save the model with save_pretrained, and name that folder as model.",
    "rollout_func": "Let task.tools or task.environment reply to the model (docs/reward.md).",
}

_OF_PEFT_ITSELF = {"peft_type", "peft_version", "task_type", "auto_mapping", "base_model_name_or_path", "revision"}
"""Fields of a `LoraConfig` that describe the library or the model, and not the adapters."""

_METHODS = {"GRPOConfig": "grpo", "DPOConfig": "dpo", "SFTConfig": "sft"}


def as_our_keys(keys: Mapping[str, Any], base: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of a call, with ours in place of a trainer's arguments.

    Args:
        base: The unchecked keys of the run file, or of the stored run.

    Raises:
        ConfigError: An argument has no counterpart, or means the same as another one.
    """
    ours = dict(keys)
    moved: list[tuple[str, str, Any]] = []
    refusals = {}
    for name, value in keys.items():
        if name in (*_RENAMED, *_REFUSED, "args", "peft_config", "quantization_config") and _is_unset(value):
            del ours[name]
        elif name in _RENAMED:
            moved.append((name, _RENAMED[name], ours.pop(name)))
        elif name in _REFUSED:
            refusals[name] = _REFUSED[name]
        elif name == "args":
            refusals[name] = _in_place_of(value, has_adapters=bool(keys.get("peft_config") or keys.get("trainable")))
        elif name in ("peft_config", "trainable") and _is_peft_config(value):
            moved.append((name, "trainable", {"lora": _lora_keys(ours.pop(name), name)}))
        elif name == "trainable" and _is_peft_config(mapping(value).get("lora")):
            ours[name] = {**value, "lora": _lora_keys(value["lora"], "trainable.lora")}
        elif name == "trainable.lora" and _is_peft_config(value):
            ours[name] = _lora_keys(value, name)
        elif name in ("quantization_config", "quantization") and hasattr(value, "quant_method"):
            moved += [(name, key, setting) for key, setting in _quantization_keys(ours.pop(name), name).items()]
    if refusals:
        what = f"There is no key {' or '.join(refusals)}."
        advice = "\n".join(f"{name}: {text}" if len(refusals) > 1 else text for name, text in refusals.items())
        raise ConfigError(what, where="zoray.train", advice=advice)

    for name, key, value in moved:
        others = [other for other in _dotted(ours) if f"{other}.".startswith(f"{key}.")]
        others += [other for other in _dotted(ours) if (key, other) == ("task.train", "task.prompts")]
        if others and not (key == "dtype" and str(ours[key]).removeprefix("torch.") == value):
            raise ConfigError(f"{name} sets {key}, and {others[0]} is given too.", where=name, advice="Keep one.")
        ours[key] = value
    # A trainer's script takes AdamW for granted, also for a trainable that would choose SPSA.
    is_ported = any(name in (*_RENAMED, "peft_config", "quantization_config") for name, _, _ in moved)
    if is_ported and not base and "optimizer" not in ours:
        optimizer = GivenKeys(ours | {"optim": "adamw"}, Path()).optimizer
        ours |= {"optimizer": optimizer.name} if optimizer.is_usual else {}
    return ours


def _is_unset(value: object) -> bool:
    """Return whether a value is a trainer's default: None, no callbacks, or `(None, None)` for the optimizers."""
    return value is None or (isinstance(value, list | tuple) and all(part is None for part in value))


def _dotted(keys: Mapping[str, Any]) -> Iterator[str]:
    for name, value in keys.items():
        yield name
        yield from (f"{name}.{inner}" for inner in mapping(value))


def _is_peft_config(value: object) -> bool:
    return "peft_type" in value if isinstance(value, Mapping) else hasattr(value, "peft_type")


def _lora_keys(config: Any, key: str) -> dict[str, Any]:
    """Return the settings of a `LoraConfig` or its dict. Those that Zoray lacks are kept, so that they are refused."""
    from peft import LoraConfig

    settings = dict(config) if isinstance(config, Mapping) else config.to_dict()
    if (kind := settings["peft_type"]) != "LORA":
        what = f"{key} asks for {getattr(kind, 'value', kind)}, and of peft's methods Zoray has LoRA alone."
        raise ConfigError(what, where=key, advice="Give a LoraConfig, or see the key trainable (docs/methods.md).")
    unchanged: Any = LoraConfig()
    defaults = unchanged.to_dict()
    keys = {name: defaults[name] for name in ("r", "lora_alpha", "target_modules")}  # ours differ
    keys |= {name: value for name, value in settings.items() if value != defaults.get(name)}
    # peft saves every adapter with inference_mode on.
    return {name: value for name, value in keys.items() if name not in (*_OF_PEFT_ITSELF, "inference_mode")}


def _quantization_keys(config: Any, key: str) -> dict[str, Any]:
    """Return our keys for a `BitsAndBytesConfig`."""
    if config.quant_method != "bitsandbytes":
        advice = "Write quantization={'bits': 4}, or name a model that comes quantized."
        raise ConfigError(f"{key} is a {type(config).__name__}, and Zoray uses bitsandbytes.", where=key, advice=advice)
    settings = {name: value for name, value in config.to_dict().items() if not name.startswith("_")}
    defaults = type(config)().to_dict()
    keys: dict[str, Any] = {"quantization": {"bits": 8}} if settings.pop("load_in_8bit") else {}
    if settings.pop("load_in_4bit"):
        keys["quantization"] = {"bits": 4, "type": settings.pop("bnb_4bit_quant_type")}
        if (dtype := settings.pop("bnb_4bit_compute_dtype")) != defaults["bnb_4bit_compute_dtype"]:
            keys["dtype"] = dtype
    if others := [name for name, value in settings.items() if value != defaults[name]]:
        what = f"{key} sets {', '.join(others)}. {OTHER_BNB_SETTINGS}"
        raise ConfigError(what, where=key, advice=f"To do without that, write {_as_call(keys) or 'no quantization'}.")
    return keys


def _in_place_of(arguments: Any, has_adapters: bool) -> str:
    """Return the advice for `TrainingArguments`: our keys, and each setting that they do not carry over.

    They are not accepted, because their batch depends on the devices, and their learning rate on what is trained.
    """
    names = [kind.__name__ for kind in type(arguments).__mro__]
    method = next((_METHODS[name] for name in names if name in _METHODS), None)
    if not dataclasses.is_dataclass(arguments) or not (method or names[0].endswith("TrainingArguments")):
        return "Give its settings as keys. Each one that has another name here is refused with what to write."
    settings = dict(_changed_fields(arguments)) | {"learning_rate": vars(arguments)["learning_rate"]}
    if settings.get("steps_per_generation") == settings.get("gradient_accumulation_steps", 1):  # derived from the batch
        settings.pop("generation_batch_size", None)
        del settings["steps_per_generation"]
    stand_ins = {"model_name_or_path": "model", "dataset_name": "rows.jsonl", "use_peft": has_adapters, "rl": method}
    data = {name: value for name, value in settings.items() if name != "output_dir"} | stand_ins
    conversion = convert_document(Document("args", data), Path(method or "sft"), Path())
    keys = {name: value for name, value in conversion.keys.items() if name not in ("model", "trainable", "grow")}
    keys["task"] = {name: value for name, value in keys["task"].items() if name not in ("train", "reward")}
    keys |= {"output_dir": settings["output_dir"]} if "output_dir" in settings else {}
    lines = [f"Write {_as_call(keys)}, and add the rows to the task."]
    for name, advice in conversion.advised:
        if advice.effect != "same" and name in (*settings, "use_peft", "per_device_train_batch_size"):
            lines.append(f"  - {'no peft_config' if name == 'use_peft' else name}: {advice.note}")
    for name in (name for name, value in settings.items() if value is None):
        lines.append(f"  - {name}: None {'is the default here' if name == 'max_length' else 'has no counterpart'}.")
    needless = [name for name, advice in conversion.advised if advice.effect == "same" and not advice.write]
    if needless := [name for name in needless if settings.get(name) is not None]:
        lines.append(f"  - without effect on what is learned: {', '.join(needless)}")
    return "\n".join(lines)


def _changed_fields(arguments: Any) -> Iterator[tuple[str, Any]]:
    """Yield the fields of a dataclass that do not have their defaults. `__post_init__` turns some texts into None."""
    for field in dataclasses.fields(arguments):
        default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        value = getattr(arguments, field.name, default)
        if field.init and value != default and (value is not None or default != "auto"):
            yield field.name, value.value if isinstance(value, Enum) else value


def _as_call(keys: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in keys.items())
