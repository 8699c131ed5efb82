"""Turns a whole run file of another trainer into ours, by following all advice of the table."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zoray.errors import ConfigError
from zoray.run_file.differences import Difference, differences_to_show
from zoray.run_file.load import check_without_data, validate_keys
from zoray.run_file.other_trainers import rules
from zoray.run_file.other_trainers import source as theirs
from zoray.run_file.other_trainers.data_sets import has_held_out
from zoray.run_file.other_trainers.source import Advice, GivenKeys, Rule, is_on, items, mapping
from zoray.run_file.other_trainers.table import RULES, VALUE_RULES, advise, follow, rule_for, write
from zoray.run_file.other_trainers.zeroth_order import rule_in_context
from zoray.run_file.validation_errors import is_ours
from zoray.run_file.yaml12 import Document, Keys, locate, read_document
from zoray.schema.backprop import OPTIMIZERS
from zoray.schema.run import RunConfig
from zoray.user_code.functions import has_module

_FIRST = ("model", "revision", "task", "optimizer", "loss", "trainable")
"""The keys with which a converted file begins."""

_OF_FORM = ("kind", "text_column")
"""Without these keys of the task, the columns of the data decide what a run learns."""

_OTHER_METHODS = {"orpo", "cpo", "simpo", "kto", "bco", "ppo", "rloo", "gkd"}
"""Methods of TRL whose files may have no key that tells them from one for DPO or GRPO."""


@dataclass(frozen=True)
class Conversion:
    """A converted run file.

    Attributes:
        title: What the file was read as: "DPO with TRL".
        keys: The new file.
        advised: What became of each key that is not kept as it was, and of what the file left to the trainer.
        defaults: The other trainer's defaults that are written out, because ours differ.
        differences: What Zoray does otherwise than TRL in this run, if the other trainer is TRL or calls it.
    """

    title: str
    keys: dict[str, Any]
    advised: list[tuple[str, Advice]]
    defaults: dict[str, Any]
    differences: list[Difference]


def convert(path: Path, folder: Path) -> Conversion:
    """Convert a file into one that will be in `folder`. Neither the model nor the data are read.

    Raises:
        ConfigError: It is no run file, is for a method that Zoray lacks, or has a value that is wrong.
    """
    return convert_document(read_document(path), path, folder)


def convert_document(document: Document, path: Path, folder: Path) -> Conversion:
    """Convert the keys of the file at `path`, as `convert` does."""
    source = GivenKeys(document.data, path, is_converted=True)
    asked = {keys: rule for keys in source.values if (rule := _rule(keys, source))}
    by_keys = advise(source, asked)
    for keys, advice in by_keys.items():
        if advice.effect == "refused":
            raise ConfigError(f"The file cannot be converted. {advice.note}", where=document.where(keys))
    data = deepcopy(document.data)
    follow(data, by_keys)
    _require_model_and_data(data, path)
    advised = [(".".join(keys), advice) for keys, advice in by_keys.items()]
    defaults = {}
    if source.is_foreign:
        for name, advice in _unsaid(source, data):
            write(data, advice.write)
            advised.append((name, advice))
        defaults = {name: value for name, value in _defaults(source, data).items() if not _has(data, name)}
        write(data, defaults)
    for name, advice in _without_effect_there(data, path):
        del data[name]
        advised.append((name, advice))
    _move_paths(data, path.parent, folder)
    _check(data, source, document)
    # In the other trainers a batch is that of one device, so theirs follows the machines too.
    if source.is_foreign and "grow" not in data and _can_grow(data, source, document):
        data["grow"] = defaults["grow"] = "replicas"
    ordered = {name: data[name] for name in (*_FIRST, *RunConfig.model_fields, *data) if name in data}
    title = "zeroth-order training" if source.spsa_method else f"{source.method.name} with {source.trainer.name}"
    return Conversion(title, ordered, advised, defaults, _differences(data, source, document))


def _rule(keys: Keys, source: GivenKeys) -> Rule | None:
    """Return the rule for a key, or None if it stays as it is."""
    name = keys[-1]
    value = source.values[keys]
    if rule := rule_in_context(keys, source):
        return rule
    if not is_ours(keys, source):
        return rule_for(name) or _unknown
    if len(keys) > 1:
        return None
    if name not in RunConfig.model_fields:  # a name of TRL that a run on rewards takes too
        return rule_for(name)
    if value is None or (name in ("max_steps", "eval_steps", "save_steps", "save_total_limit") and value in (-1, 0)):
        return None if name == "max_eval_samples" and not source.is_foreign else rules.needless()
    if name == "optimizer" and not source.is_foreign and (str(value) in OPTIMIZERS or ":" in str(value)):
        return None
    if name in VALUE_RULES:
        return VALUE_RULES[name]
    if not source.is_foreign:
        return None
    if name == "epsilon":
        return rules.epsilon
    if not source.accepts(name) or (name == "quantization" and "bits" not in mapping(value)):
        return rules.lost("It does not apply to this kind of run.")
    if name == "learning_rate" and not source.asks_for_lora:
        return rules.lost("It was chosen for the model's own weights. The default for adapters is used.")
    if name in ("gradient_checkpointing", "trust_remote_code", "load_best_model_at_end", "mask_truncated_completions"):
        return lambda value, source: Advice({name: is_on(value)})
    if name == "run_name":
        return lambda value, source: Advice({name: re.sub(r"[^A-Za-z0-9._]+", "-", str(value)).lstrip("-._") or None})
    return None


def _unknown(value: object, source: GivenKeys) -> Advice:
    return Advice({}, "Zoray does not know this, and leaves it out. See whether it matters.", "to do")


def _require_model_and_data(data: dict[str, Any], path: Path) -> None:
    if not data.get("model"):
        advice = "Give a run file of TRL, Axolotl or LLaMA-Factory. If its command names the model, add that key to it."
        what = "The file names no model in model_name_or_path or base_model."
        raise ConfigError(what, where=str(path), advice=advice)
    task = mapping(data.get("task"))
    if not task or not (task.keys() & {"train", "prompts"} or data.get("sites")):
        advice = "Give a file for training. If its command or script names the data, add `dataset_name: FILE` to it."
        raise ConfigError("The file names no training data.", where=str(path), advice=advice)


def _unsaid(source: GivenKeys, data: dict[str, Any]) -> Iterator[tuple[str, Advice]]:
    """Yield the advice for keys that the file leaves to its trainer."""
    if "batch_size" not in data:
        yield "per_device_train_batch_size", rules.batch(None, source)
    if not source.asks_for_lora and source.get("use_peft", "adapter", "finetuning_type") is None:
        yield "all weights", Advice({}, rules.ALL_WEIGHTS, "differs")
    if source.method.generates and "reward" not in data["task"]:
        count = len(items(data["task"].get("reward_weights")))
        names = [f"reward_{number + 1}" for number in range(count)] or ["reward"]
        yield "reward_funcs", rules.reward_functions(names, source)
    if source.method is theirs.SFT and data["task"].keys().isdisjoint(_OF_FORM):
        what = "They decide the task. If texts have labels beside them, set task.kind to causal_lm, or it classifies."
        if source.trainer == theirs.TRL:
            what += " TRL reads 'prompt' and 'completion', or 'messages', or else 'text': compare `zoray preview`."
        yield "the data's columns", Advice({}, what, "to do")
    if source.trainer != theirs.TRL:
        return
    for word in sorted(source.words_of_name & _OTHER_METHODS):
        what = f"The file may be for {word.upper()}, which Zoray lacks. The run is {source.method.name}."
        yield "its name", Advice({}, what, "to do")
    if source.asks_for_lora and not source.method.has_pairs and source.get("lora_dropout") is None:
        yield "lora_dropout (by default 0.05)", RULES["lora_dropout"](0.05, source)


def _defaults(source: GivenKeys, data: dict[str, Any]) -> dict[str, Any]:
    """Return the trainer's defaults by our keys."""
    trainer = source.trainer
    defaults: dict[str, Any] = {"lr_scheduler_type": trainer.lr_scheduler_type}
    if source.optimizer.name:
        defaults["optimizer"] = source.optimizer.name
    if "max_steps" not in data:
        defaults["num_train_epochs"] = trainer.epochs
    if trainer == theirs.AXOLOTL and "warmup_steps" not in data and data.get("lr_scheduler_type") != "constant":
        defaults["warmup_ratio"] = 0.03
    if source.asks_for_lora:
        defaults["trainable.lora.r"] = source.lora_rank
        defaults["trainable.lora.lora_alpha"] = source.lora_alpha
        if trainer == theirs.LLAMA_FACTORY:
            defaults["learning_rate"] = 5e-5
        else:
            defaults["trainable.lora.target_modules"] = None  # peft's choice
        if trainer == theirs.TRL:
            defaults["learning_rate"] = 2e-5 if source.method is theirs.SFT else 1e-6
    if source.continued_adapter:
        defaults = {name: value for name, value in defaults.items() if not name.startswith("trainable.")}
    if "text_column" in data["task"]:
        defaults["task.kind"] = "causal_lm"
    if source.method.loss:
        defaults["loss"] = source.method.loss
    elif source.method is theirs.SFT and source.accepts("loss") and data["task"].keys().isdisjoint(_OF_FORM):
        defaults["loss"] = "likelihood"  # without it, rows that also have `chosen` and `rejected` would get DPO
    if source.method.generates:
        completion = source.count("max_completion_length", "max_new_tokens") or 512
        defaults["task.kind"] = "reward"
        defaults["task.max_new_tokens"] = completion
        defaults["task.max_length"] = rules.PROMPT_TOKENS + completion
        defaults["scale_rewards"] = "group"
        defaults["adam_beta1"] = 0.9
        if trainer == theirs.TRL and source.get("dataset_prompt_column", "system_prompt") is None:
            defaults["task.chat"] = False  # scripts with those keys turn each prompt into messages
    return defaults


def _has(data: dict[str, Any], dotted: str) -> bool:
    section, name = locate(data, dotted.split("."))
    return name in section


def _without_effect_there(data: dict[str, Any], path: Path) -> Iterator[tuple[str, Advice]]:
    """Yield the keys that other trainers ignore beside the file's other keys, where Zoray would refuse or warn."""
    if "eval_steps" in data and not has_held_out(GivenKeys(data, path)):
        yield "eval_steps", Advice({}, "There are no held-out data in task.eval.", "differs")
    for name in ("warmup_steps", "warmup_ratio"):
        if name in data and data.get("lr_scheduler_type") == "constant":
            yield name, Advice(note="The schedule constant has no warmup.")
    if "max_steps" in data and "num_train_epochs" in data:
        yield "num_train_epochs", Advice(note="max_steps wins.")


def _move_paths(data: dict[str, Any], old: Path, new: Path) -> None:
    """Let relative paths lead from the new folder to what they name here, or beside the old file."""

    def moved(value: object) -> object:
        if isinstance(value, list):
            return [moved(element) for element in value]
        if not isinstance(value, str) or not value or os.path.isabs(value):
            return value
        found = next((folder / value for folder in (Path(), old) if os.path.exists(folder / value)), None)
        return value if found is None else os.path.relpath(found.parent.resolve() / found.name, new.resolve())

    task = data["task"]
    functions = [name for name in items(task.get("reward")) if isinstance(name, str)]
    beside = [folder for folder in (Path(), old) for name in functions if has_module(folder, name)]
    if beside and beside[0].resolve() != new.resolve():
        task.setdefault("functions_dir", str(beside[0]))
    for name in data.keys() & {"model", "from_adapter"}:
        data[name] = moved(data[name])
    if any("/" in name for name in functions):  # a reward model, whose name must keep a slash
        paths = [str(moved(name)) if "/" in name else name for name in functions]
        paths = [
            f"./{new}" if "/" in old and "/" not in new else new for old, new in zip(functions, paths, strict=True)
        ]
        task["reward"] = paths if len(paths) > 1 else paths[0]
    for name in task.keys() & {"train", "prompts", "eval", "chat_template", "functions_dir"}:
        task[name] = moved(task[name])


def _can_grow(data: dict[str, Any], source: GivenKeys, document: Document) -> bool:
    try:
        _check(data | {"grow": "replicas"}, source, document)
    except ConfigError:
        return False
    return True


def _differences(data: dict[str, Any], source: GivenKeys, document: Document) -> list[Difference]:
    """Return the entries of the table that apply to the run, with any data that it may have."""
    calls_trl = source.trainer == theirs.TRL or (source.trainer == theirs.AXOLOTL and source.method is not theirs.SFT)
    if not (calls_trl and source.is_foreign):
        return []
    is_open = source.method is theirs.SFT and "kind" not in data["task"]
    tasks = [data["task"], *([data["task"] | {"text_column": "messages"}] if is_open else [])]
    configs = [config for task in tasks if (config := _check(data | {"task": task}, source, document))]
    return list(dict.fromkeys(difference for config in configs for difference in differences_to_show(config)))


def _check(data: dict[str, Any], source: GivenKeys, document: Document) -> RunConfig | None:
    """Check the new keys, with stand-ins for what the data will tell. Errors name the lines of the old file.

    Returns:
        The run with those stand-ins, unless the file is partly ours.
    """
    draft = Document(document.source, deepcopy(data), document.lines)
    task = draft.data["task"]
    task.pop("chat_template", None)  # it may name a model, which is not fetched for this
    if source.is_foreign:  # one that is partly ours may be for any kind of task
        pairs = {"kind": "multiple_choice", "prompt": None, "choices": ["chosen", "rejected"]}
        draft.data["task"] = (pairs if source.method.has_pairs else {"kind": "causal_lm"}) | task
        draft.data.setdefault("max_steps", 1)
        return validate_keys(draft)
    check_without_data(draft, [source.path.parent])
    return None
