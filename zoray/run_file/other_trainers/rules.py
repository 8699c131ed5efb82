"""The rules of the table that compute our value from theirs, or that depend on the file's other keys."""

from __future__ import annotations

import math
import re
from typing import Any, get_args

from zoray.run_file.column_forms import CHATS, identifier
from zoray.run_file.other_trainers.data_sets import advised_task, has_held_out
from zoray.run_file.other_trainers.sharding import is_sharded
from zoray.run_file.other_trainers.source import METHODS, Advice, GivenKeys, Rule, is_number, is_on, items, mapping
from zoray.run_file.recognize import from_keys
from zoray.schema.keys import TrackerName
from zoray.schema.names import meant
from zoray.schema.tasks.base import FUNCTION
from zoray.schema.tasks.chat import is_jinja
from zoray.spsa.methods.base import Schedule

PROMPT_TOKENS = 512
"""Tokens left for a prompt beside its completion, unless the file gives a length."""

ALL_WEIGHTS = (
    "adamw trains LoRA adapters, of rank 2 unless trainable.lora.r is higher, and needs another learning_rate than the "
    "model's own weights do."
)

NO_CLIPPING = "Each sample is used once, at the weights that generated it, so there is nothing to clip."

PACKED = (
    "A column `text` is packed and trained on all tokens, even if it has formatted chats. Rows with `messages`, or "
    "with `prompt` and `completion`, are not packed, and only their answers are trained."
)

_DTYPES = {"bf16": "bfloat16", "fp16": "float16", "half": "float16", "fp32": "float32", "float": "float32"}

_TRL_REWARDS = ("accuracy_reward", "reasoning_accuracy_reward", "think_format_reward")
"""Functions of `trl.rewards` that TRL's script takes by their bare names."""


OTHER_BNB_SETTINGS = "Of the settings of bitsandbytes, only the bits and their type can be chosen."


def renamed(ours: str) -> Rule:
    """Return the rule for a key that we have under another name."""
    return lambda value, source: Advice({ours: value})


def needless(why: str = "") -> Rule:
    """Return the rule for a key that does not decide what is learned."""
    return lambda value, source: Advice(note=why)


def lost(what: str, *neutral: object) -> Rule:
    """Return the rule for something that Zoray lacks. Nothing is lost if it is off, or has a `neutral` value."""
    return lambda value, source: Advice({}, what, "differs") if is_on(value) and value not in neutral else Advice()


def always(what: str) -> Rule:
    """Return the rule for a switch that is always on in Zoray."""
    return lambda value, source: Advice() if is_on(value) else Advice({}, what, "differs")


def by_form(on_for_documents: bool, also: str = "") -> Rule:
    """Return the rule for a switch that the form of the rows decides here: plain documents, or prompts with answers."""

    def rule(value: Any, source: GivenKeys) -> Advice:
        asks_for_documents = is_on(value) == on_for_documents
        has_documents = _has_documents(source)
        if has_documents == asks_for_documents:
            return Advice()
        note = f"{PACKED} {also}".strip() if asks_for_documents else PACKED
        if has_documents is not None:
            return Advice({}, note, "differs")
        form = "are plain documents" if asks_for_documents else "have their prompts and answers apart"
        return Advice({}, note, "differs", condition=f"the rows {form}")

    return rule


def _has_documents(source: GivenKeys) -> bool | None:
    """Return whether the run packs plain texts, or None if only the data can tell."""
    task = advised_task(source)
    kind = (from_keys(task) | task).get("kind") or source.method.kind
    column = task.get("text_column") or source.get("dataset_text_field", "text_column")
    if kind != "causal_lm" or task.get("prompt") or task.get("template") or column in CHATS:
        return False
    return True if column == "text" else None


def part_of_data_set(value: Any, source: GivenKeys) -> Advice:
    """Advise on a subset or a split. The advice on the data set's name has it, unless task.train names the data."""
    what = "task.train and task.eval name a file, or OWNER/NAME:SUBSET:SPLIT."
    return Advice(note=what, condition="task.train and task.eval say it" if "train" in source.task else "")


def device(value: Any, source: GivenKeys, on_for_gpus: bool = True) -> Advice:
    """Advise on a key that chooses between CPUs and GPUs."""
    wants_gpus = (is_on(value) and value != "cpu") == on_for_gpus
    if "gpus_per_replica" in source.data and wants_gpus == bool(source.data["gpus_per_replica"]):
        return Advice()
    return Advice({"gpus_per_replica": int(wants_gpus)})


def kind_of_model(value: Any, source: GivenKeys) -> Advice:
    """Advise on the class of a model, or on peft's name for it."""
    if not re.search("_CLS|Classification|QUESTION_ANS|FEATURE", str(value)):
        return Advice()
    what = "task.kind chooses the model's head. There is one for language models, and one that classifies whole texts."
    return Advice({}, what, "differs", condition="the run is a classification of texts")


def switch(ours: str, on: object) -> Rule:
    """Return the rule for a switch that stands for a value of one of our keys."""
    return lambda value, source: Advice({ours: on} if is_on(value) and value != "auto" else {})


def unsupported(what: str) -> Rule:
    """Return the rule for a key that only the files of another method have."""
    note = f"Zoray has no {what}. It trains on texts and chats, on pairs by DPO, and on rewards."
    return lambda value, source: Advice({}, note, "refused") if is_on(value) else Advice()


def with_optimizer(ours: str) -> Rule:
    """Return the rule for a renamed key that also shows that the file takes an optimizer for granted."""
    return lambda value, source: Advice({ours: value} | _unnamed_optimizer(source))


def _unnamed_optimizer(source: GivenKeys) -> dict[str, Any]:
    """Return the optimizer that a file takes for granted."""
    is_unnamed = source.optimizer.is_usual and source.get("optim", "optimizer") is None
    return {"optimizer": source.optimizer.name} if is_unnamed else {}


def method(value: Any, source: GivenKeys) -> Advice:
    """Advise on Axolotl's `rl` and LLaMA-Factory's `stage`."""
    named = METHODS.get(str(value) if is_on(value) else "sft")
    if named is None:
        return unsupported(repr(value))(value, source)
    write = _unnamed_optimizer(source) | ({"loss": named.loss} if named.loss else {})
    return Advice(write, named.caveat.format(value), "differs") if value in named.variants else Advice(write)


def loss_type(value: Any, source: GivenKeys) -> Advice:
    """Advise on the variant of a loss."""
    if source.method.generates:
        what = "A policy gradient sums the tokens of each completion, as dr_grpo does, and clips nothing."
        return lost(what, "dr_grpo")(value, source)
    what = "Pairs are trained with DPO's sigmoid loss, and texts with the negative log-likelihood."
    return lost(what, "sigmoid", ["sigmoid"], "nll", "chunked_nll")(value, source)


def optimizer(value: Any, source: GivenKeys) -> Advice:
    """Advise on the name of an optimizer of transformers or Axolotl."""
    ours = source.optimizer
    write = {"optimizer": ours.name} if ours.name else {}
    if ours.caveat:
        return Advice(write, ours.caveat, "differs", replaces=bool(write))
    if re.fullmatch(r"(paged_)?adamw?(_(torch|hf|bnb|apex|anyprecision|fused|\d+bit|fp8))*", str(value).lower()):
        return Advice(write, replaces=True)
    what = f"The run gets AdamW in place of {value!r}, so check learning_rate. Or name a class: package.module:Class."
    return Advice(write, what, "differs", replaces=True)


def schedule(value: Any, source: GivenKeys) -> Advice:
    """Advise on the name of a schedule of the learning rate."""
    name = meant(value, get_args(Schedule))
    if name or value == "polynomial":  # whose default power is 1
        return Advice({"lr_scheduler_type": name or "linear"})
    nearest = "cosine" if re.search("cos|cycle", str(value).lower()) else "linear"
    what = f"There is no schedule {value!r}. {nearest} falls once, to 0 at the last step."
    return Advice({"lr_scheduler_type": nearest}, what, "differs")


def dtype(value: Any, source: GivenKeys) -> Advice:
    """Advise on the name of a data type."""
    name = str(value).lower().removeprefix("torch.")
    if known := _DTYPES.get(name) or meant(name, (*_DTYPES.values(), "auto")):
        return Advice({} if known == "auto" else {"dtype": known})
    return Advice({}, "Weights have 32 or 16 bits, or fewer with the key quantization.", "differs")


def trackers(value: Any, source: GivenKeys) -> Advice:
    """Advise on `report_to`."""
    names = {str(name): meant(name, (*get_args(TrackerName), "all")) for name in items(value) if is_on(name)}
    known = [name for name in names.values() if name]
    write = {"report_to": "all" if "all" in known else known} if known else {}
    if missing := [repr(given) for given, name in names.items() if not name]:
        return Advice(write, f"Nothing is reported to {', '.join(missing)}.", "differs")
    return Advice({"report_to": known[0]} if len(known) == 1 else write)


def batch(value: Any, source: GivenKeys) -> Advice:
    """Advise on the size of a device's batch and on gradient accumulation, which together make a step."""
    rows = source.count("per_device_train_batch_size", "micro_batch_size") or source.trainer.rows_per_device
    devices = source.count("num_processes", "ray_num_workers", "num_workers")
    in_step = rows * (source.count("gradient_accumulation_steps") or 1) * (devices or 1)
    group = 1
    note = "batch_size counts the examples of a step on all replicas"
    if source.method.generates:
        group = source.count("num_generations", "samples") or (8 if source.optimizer.name else 1)
        note = f"GRPO counts completions, {group} for each prompt. batch_size counts the prompts of all replicas"
    if source.spsa_method and not source.method.generates:
        return Advice({"per_direction_batch_size": in_step})
    if source.optimizer.name is None:
        what = "In SPSA this is the batch of each direction of a step. To train as TRL does, set optimizer to adamw."
        return Advice({"per_direction_batch_size": max(1, rows // group)}, what, "differs")
    examples = math.ceil(in_step / group)
    # GRPO samples a device's share of a step in one call. A pass does too, and splits only its backward pass.
    # Shards cannot retry a pass that does not fit.
    is_whole_share = source.method.generates and not is_sharded(source)
    in_pass = math.ceil(examples / (devices or 1)) if is_whole_share else max(1, rows // group)
    write = {"batch_size": examples, "per_pass_batch_size": in_pass}
    if devices:
        return Advice(write, f"{note} together.")
    what = f"{note} together: if the other trainer ran on several GPUs, multiply it by their number."
    return Advice(write, what, "to do")


def eps(value: Any, source: GivenKeys) -> Advice:
    """Advise on `eps`, which is SPSA's perturbation in MeZO, and a part of AdamW in torch."""
    return Advice({"adam_epsilon" if source.optimizer.name else "epsilon": value})


def epsilon(value: Any, source: GivenKeys) -> Advice:
    """Advise on `epsilon`, which is a clip range in GRPO, and the size of a perturbation in SPSA."""
    return Advice(note=NO_CLIPPING) if source.method.generates and source.optimizer.name else Advice({"epsilon": value})


def max_length(value: Any, source: GivenKeys) -> Advice:
    """Advise on the length of a sequence. With rewards, it must leave room for a prompt beside the completion."""
    completion = source.count("max_completion_length", "max_new_tokens")
    if source.method.generates and completion and is_number(value) and value <= completion:
        return prompt_length(value, source)
    return Advice({"task.max_length": value})


def prompt_length(value: Any, source: GivenKeys) -> Advice:
    """Advise on `max_prompt_length`."""
    if source.method.generates and is_number(value):
        completion = source.count("max_completion_length", "max_new_tokens") or 512
        return Advice({"task.max_length": value + completion}, "It counts the prompt and its completion together.")
    return Advice({}, "A prompt is cut only if it does not fit into task.max_length with its answer.", "differs")


def completion_length(value: Any, source: GivenKeys) -> Advice:
    """Advise on `max_completion_length`, which limits the answers of DPO too."""
    if source.method.generates:
        return Advice({"task.max_new_tokens": value})
    return Advice({}, "An answer is cut only if it does not fit into task.max_length.", "differs")


def chat_template(value: Any, source: GivenKeys) -> Advice:
    """Advise on a template's text, its file, or the name under which another trainer has it built in."""
    if isinstance(value, str) and (is_jinja(value) or re.search(r"/|\.(jinja2?|j2)$", value)):
        return Advice({"task.chat_template": value})
    if value in ("jinja", "tokenizer_default"):
        return Advice()
    what = (
        f"Chats get the model's own template, and not {value!r}. For a base model without one, name an instruct model "
        "or a Jinja file in task.chat_template."
    )
    return Advice({}, what, "differs")


def text_field(value: Any, source: GivenKeys) -> Advice:
    """Advise on `dataset_text_field`."""
    what = "If the rows have 'messages', or 'prompt' and 'completion', TRL reads those instead: then name them."
    return Advice({"task.text_column": value}, what, "differs")


def prompt_column(value: Any, source: GivenKeys) -> Advice:
    """Advise on the column of a reward's prompts."""
    return Advice({"task.prompt": f"{{{identifier(str(value))}}}"} if source.method.generates else {})


def reward_functions(value: Any, source: GivenKeys) -> Advice:
    """Advise on `reward_funcs`: import paths, models, the names that TRL knows, or those of a script's own registry."""
    model = source.get("reward_model_name_or_path")  # TRL's script puts it first
    functions = [model if "/" in model else f"./{model}"] if isinstance(model, str) and model else []
    missing = []
    for name in map(str, items(value)):
        if re.fullmatch(FUNCTION, name) or "/" in name:
            functions.append(name)
        elif "." in name:
            functions.append(":".join(name.rsplit(".", 1)))
        elif name in _TRL_REWARDS:
            functions.append(f"trl.rewards:{name}")
        else:
            functions.append(f"rewards:{identifier(name)}")
            missing.append(identifier(name))
    if not functions:
        return Advice()
    write = {"task.reward": functions if len(functions) > 1 else functions[0]}
    if not missing:
        return Advice(write)
    what = f"Put the functions {', '.join(missing)} into rewards.py, beside the run file (docs/reward.md)."
    return Advice(write, what, "to do")


def reward_model(value: Any, source: GivenKeys) -> Advice:
    """Advise on `reward_model_name_or_path`."""
    return reward_functions(source.get("reward_funcs"), source)


def adapter(value: Any, source: GivenKeys) -> Advice:
    """Advise on the keys that choose between LoRA and the model's own weights."""
    if source.asks_for_lora:
        has_rank = source.get("r", "lora_r", "lora_rank") is not None or source.continued_adapter
        return Advice({} if has_rank else {"trainable.lora.r": source.lora_rank})
    if source.optimizer.on_adapters:
        return Advice({}, ALL_WEIGHTS, "differs")
    return Advice({}, "The key trainable says what is trained; by default, all weights.")


def lora_alpha(value: Any, source: GivenKeys) -> Advice:
    """Advise on `lora_alpha`."""
    alpha = source.lora_alpha if source.count("lora_alpha") else value
    note = "" if alpha == value else "That is multiplied by the root of r already, in place of use_rslora."
    return Advice({"trainable.lora.lora_alpha": alpha}, note)


def rank_stabilized(value: Any, source: GivenKeys) -> Advice:
    """Advise on `use_rslora`."""
    if not is_on(value):
        return Advice()
    write = {"trainable.lora.r": source.lora_rank, "trainable.lora.lora_alpha": source.lora_alpha}
    return Advice(write, "lora_alpha times the root of r gives the adapters the same scale.", replaces=True)


def target_modules(value: Any, source: GivenKeys) -> Advice:
    """Advise on the layers that get adapters."""
    is_pattern = isinstance(value, str) and not re.fullmatch(r"[\w., -]*", value)
    names = value if is_pattern else items(value)
    if names in (["all"], ["all-linear"]) or is_on(source.get("lora_target_linear")):
        write = {"trainable.lora.target_modules": "all-linear"}
        if re.search("embed|head|wte", str(names)):
            return Advice(write, "all-linear leaves out the embeddings and the head. For those, name all.", "differs")
        return Advice(write)
    return Advice({"trainable.lora.target_modules": names} if names else {})


def quantization(value: Any, source: GivenKeys, bits: int | None = None) -> Advice:
    """Advise on a switch that quantizes to `bits`; without them, on a key whose value is the bits."""
    if not is_on(value):
        return Advice()
    if (bits or value) not in (4, 8):
        return Advice({}, "The key quantization has 4 or 8 bits. The model is loaded as it is stored.", "differs")
    return _on_frozen_weights({"quantization.bits": bits or value}, source)


def four_bit_type(value: Any, source: GivenKeys) -> Advice:
    """Advise on a key that chooses between NF4 and FP4."""
    bits = source.get("quantization_bit") or mapping(source.data.get("quantization")).get("bits")
    if not is_on(value) or not (is_on(source.get("load_in_4bit")) or bits == 4):
        return Advice(note="It applies to 4 bits only.")
    if value not in ("nf4", "fp4"):
        return Advice({}, "4 bits are NF4, or FP4 with the key quantization.type.", "differs")
    return _on_frozen_weights({"quantization.bits": 4, "quantization.type": value}, source)


def bnb_settings(value: Any, source: GivenKeys) -> Advice:
    """Advise on a mapping of arguments for `BitsAndBytesConfig`."""
    others = dict(mapping(value))
    advice = four_bit_type(others.pop("bnb_4bit_quant_type", None), source)
    return Advice(advice.write, OTHER_BNB_SETTINGS, "differs") if any(map(is_on, others.values())) else advice


def vllm(value: Any, source: GivenKeys) -> Advice:
    """Advise on `use_vllm`."""
    if not is_on(value):
        return Advice()
    if source.is_quantized or mapping(source.data.get("memory")).get("kind") not in (None, "resident"):
        return Advice({}, "With quantized or sharded weights, transformers samples, which is slower.", "differs")
    return _on_frozen_weights({"task.engine": "vllm"}, source, "Each replica starts a server (docs/reward.md).")


def _on_frozen_weights(write: dict[str, Any], source: GivenKeys, note: str = "") -> Advice:
    trainable = source.data.get("trainable")
    if (trainable == "scales" or source.get("trainer") == "qzo") and "quantization.bits" in write:
        return Advice(write, note)
    if isinstance(trainable, str) and trainable not in ("lora", "calibrated", "head", "core", "subspace"):
        return Advice({}, "It needs adapters, and trainable names weights of the model itself.", "differs")
    if trainable is None and not (source.optimizer.on_adapters or is_on(source.get("lora", "apply_lora", "use_lora"))):
        write["trainable.lora.r"] = source.lora_rank
        note = f"{note} The model's own weights are then frozen, and adapters are trained.".strip()
    return Advice(write, note)


def further_evaluation(value: Any, source: GivenKeys) -> Advice:
    """Advise on a key that asks for predictions or other metrics."""
    task = advised_task(source)
    kind = (from_keys(task) | task).get("kind") or source.method.kind
    writes = (
        kind in ("causal_lm", "generation", "reward") or source.method.has_pairs or source.data.get("loss") == "dpo"
    )
    further = " `zoray answers` shows completions." if writes else ""
    return lost(f"An evaluation has the task's own metrics.{further}")(value, source)


def held_out_share(value: Any, source: GivenKeys) -> Advice:
    """Advise on `val_size` and `val_set_size`, which are a number of rows from 1 on."""
    if not is_on(value):
        return Advice()
    if not is_number(value) or not 0 < value < 1:
        what = "No rows are split off by their number. Set task.eval_share to their share of all rows."
        return Advice({}, what, "differs")
    if advised_task(source).get("eval"):
        return Advice({}, "No rows are split off, because task.eval names held-out data.", "differs")
    return Advice({"task.eval_share": value}, "A row's prompt decides its side, so about that share is held out.")


def evaluations_per_epoch(value: Any, source: GivenKeys) -> Advice:
    """Advise on `evals_per_epoch`."""
    if not is_number(value) or value * source.epochs <= 1:
        return Advice(note="A run is evaluated at its start and its end, and every eval_steps.")
    share = math.floor(1e6 / (value * source.epochs)) / 1e6 or 1  # rounded up, it could add a step to each interval
    if not has_held_out(source):
        what = f"There are no held-out data. Name some in task.eval, and set eval_steps to {share:g}."
        return Advice({}, what, "differs")
    return Advice({"eval_steps": share}, "Below 1, it is a share of all steps.")


def evaluation_strategy(value: Any, source: GivenKeys) -> Advice:
    """Advise on `eval_strategy` and `do_eval`."""
    if is_on(value) and not has_held_out(source):
        return Advice({}, "There are no held-out data. Name some in task.eval, and set eval_steps.", "differs")
    if value == "epoch":
        return evaluations_per_epoch(1, source)
    return Advice(note="A run with task.eval is evaluated at its start and its end, and every eval_steps.")
