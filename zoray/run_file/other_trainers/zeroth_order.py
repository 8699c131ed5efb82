"""What the arguments of MeZO, FZOO, ZO-Bench, QZO, DPZero, Just One Byte and evolution strategies become."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from zoray.run_file.other_trainers import published_prompts, rules
from zoray.run_file.other_trainers.rules import always, lost, needless, renamed, switch
from zoray.run_file.other_trainers.source import (
    FIRST_ORDER,
    ZEROTH_ORDER,
    Advice,
    GivenKeys,
    Rule,
    is_number,
    is_on,
    is_starred,
    mapping,
)
from zoray.run_file.yaml12 import Keys
from zoray.schema.unused_keys import has_spsa_trainable
from zoray.spsa.methods import METHODS

_DIRECTIONS = {"mezo": 1, "fzoo": 8}
"""The number of directions that a method's own code takes by default."""

_COUNTS = ("directions", "q", "N", "zo_sample", "zero_order_sample", "gradient_acc_steps")

_PLAIN = ("zo", "zo_sgd", "sgd", "mezo", "fzoo", "spsa", "eggroll", "standard", "true")
"""Names of trainers and optimizers that mean the method itself, without momentum or another update."""

_RELATIVE = "QZO's value is absolute. Here a scale changes relative to its size, and the default suits that."
_ALL_ROWS = "All rows of task.train are trained on, and those of task.eval are held out: put a sample into each."


def _is_qzo(source: GivenKeys) -> bool:
    return str(source.get("trainer")).lower() == "qzo"


def _method(source: GivenKeys) -> dict[str, Any]:
    """Return the keys that choose the file's method. Without them, its learning rate would mean something else."""
    method = source.spsa_method
    if _is_qzo(source):
        return {"method": "curvature", "trainable": "scales"}
    if method not in _DIRECTIONS or source.get(*_COUNTS) is not None:
        return {"method": method} if method else {}
    return {"method": method, "directions": _DIRECTIONS[method]}


def _trainer(value: Any, source: GivenKeys) -> Advice:
    """Advise on a key that names the way to train."""
    name = str(value).lower()
    if source.spsa_method and name == "qzo":
        return Advice(_method(source), "The model must have 4 bits (docs/methods.md).")
    if source.spsa_method and name in _PLAIN:
        return Advice(_method(source))
    if source.spsa_method and name not in ("none", "forward_grad"):
        return Advice(_method(source), f"The update is plain SGD, and not {value}, so check learning_rate.", "differs")
    if name in FIRST_ORDER:
        advice = rules.optimizer("adamw", source)
        return advice if source.asks_for_lora else replace(advice, note=rules.ALL_WEIGHTS, effect="differs")
    what = "MeZO is `method: mezo`, backpropagation `optimizer: adamw`, and a linear probe `trainable: head`."
    return Advice({}, f"Zoray has no trainer {value!r}. {what}", "refused")


def _epsilon(value: Any, source: GivenKeys) -> Advice:
    if _is_qzo(source):
        return Advice({}, _RELATIVE, "differs")
    if "method" in source.data:
        return Advice({"epsilon": value})
    if source.get("learning_rate", "lr", "alpha") is not None:
        return Advice({"epsilon": value} | _method(source))
    if not source.spsa_method or source.get("find_rate") or has_spsa_trainable(source.data):
        return Advice({"epsilon": value})
    # MeZO has no default rate, and these two have one.
    is_evolution = source.spsa_method == "evolution" or source.method.generates
    return Advice({"epsilon": value, "method": "evolution" if is_evolution else "curvature"})


def _population(value: Any, source: GivenKeys) -> Advice:
    if not is_number(value):
        return Advice({"directions": value})
    return Advice({"directions": max(1, int(value) // 2)} | _method(source), "A direction is tried with both signs.")


def _one_byte(value: Any, source: GivenKeys) -> Advice:
    """Advise on the directions of a machine in Just One Byte, whose defaults these numbers are."""
    rate = source.get("learning_rate") or 0.1
    epsilon = source.get("epsilon") or 1e-3
    if not (source.spsa_method and all(map(is_number, (value, rate, epsilon)))):
        return Advice({}, "batch_size counts all examples of a step, and directions those of SPSA.", "to do")
    directions = int(value) * (source.count("min_num_machines") or 2)
    write = _method(source) | {"directions": directions, "learning_rate": float(f"{rate * epsilon:.6g}")}
    write["lr_scheduler_type"] = "constant"
    what = "Just One Byte multiplies its rate by epsilon, and counts the directions of one machine."
    return Advice(write, what, replaces=True)


def _lora(value: Any, source: GivenKeys) -> Advice:
    if isinstance(value, dict):
        return Advice({"trainable.lora": value})
    if not is_on(value):
        return rules.adapter(value, source)
    alpha = source.count("lora_alpha") or (32 if source.get("gradient_acc_steps") else 16)
    return Advice({"trainable.lora.r": source.count("lora_r", "lora_rank") or 8, "trainable.lora.lora_alpha": alpha})


def _private(name: str, value: Any, source: GivenKeys) -> Advice:
    is_off = "dpzero" in source.data and not is_on(source.get("dpzero"))
    return Advice(note="dpzero is off.") if is_off else Advice({f"privacy.{name}": value})


def _privacy(value: Any, source: GivenKeys) -> Advice:
    """Advise on a key that asks for privacy, without naming the budget."""
    budget = source.get("dp_epsilon", "target_epsilon")
    if not is_on(value) or "epsilon" in mapping(source.data.get("privacy")):
        return Advice()
    if budget is None:
        return Advice({}, "A run is private only with privacy.epsilon, from which its noise follows.", "refused")
    return Advice({"privacy.epsilon": budget} | _method(source))


def _delta(value: Any, source: GivenKeys) -> Advice:
    if source.method.generates:
        return Advice(note=rules.NO_CLIPPING)
    what = "For privacy, give privacy.epsilon and privacy.delta. The key epsilon alone is SPSA's perturbation."
    return Advice({}, what, "refused")


def _soft_prompt(value: Any, source: GivenKeys) -> Advice:
    what = "Zoray trains no prefixes or soft prompts. `trainable: calibrated` has few weights too, and its own rate."
    return Advice({}, what, "refused") if is_on(value) else Advice()


RULES: dict[str, Rule] = {
    "trainer noiser": _trainer,
    "zero_order_optim": lambda value, source: _trainer(True if is_on(value) else "regular", source),
    "zo_eps zero_order_eps sigma": _epsilon,
    "zo_sample zero_order_sample": renamed("directions"),
    "population_size generations_per_prompt": _population,
    "gradient_acc_steps": _one_byte,
    "perturbation_mode": lost("MeZO's losses are two-sided. The method fzoo has one-sided ones.", "two_side"),
    "momentum zero_order_use_trainer_optim zo_torch_optim": lost("There is no SGD with momentum."),
    "clip_zo_grad zo_clip_grad zero_order_clip_grad": lost("Projected gradients are not clipped."),
    "gradient_sparsity module_wise_perturbation zo_variant zo_pc": lost("A direction moves all trained weights alike."),
    "model_name model_choice": renamed("model"),
    "load_float16": switch("dtype", "float16"),
    "load_bfloat16": switch("dtype", "bfloat16"),
    "load_int8": partial(rules.quantization, bits=8),
    "quant_method": needless("The model's config.json names its format."),
    "lora apply_lora use_lora": _lora,
    "prefix_tuning prompt_tuning": _soft_prompt,
    "num_prefix no_reparam prefix_init_* num_virtual_tokens prompt_init_*": lost("There are no soft prompts."),
    "linear_probing head_tuning": switch("trainable", "head"),
    "non_diff": switch("objective", "f1"),
    "optimize_acc": switch("objective", "accuracy"),
    "dpzero noise_multiplier": _privacy,
    "dp_epsilon target_epsilon": partial(_private, "epsilon"),
    "dp_delta target_delta": partial(_private, "delta"),
    "dpzero_clip_threshold per_sample_max_grad_norm per_example_max_grad_norm": partial(_private, "clip"),
    "delta": _delta,
    "task_name": published_prompts.task_name,
    "template": published_prompts.template,
    "mapping verbalizer": published_prompts.label_words,
    "train_as_classification": published_prompts.as_classification,
    "only_train_option": always("Prompts are never trained on."),
    "few_shot_type": lost("task.examples puts few-shot examples before the prompts.", "prompt", "finetune"),
    "template_ver": lost("A template has one prompt. Write another into task.prompt."),
    "sfc icl_sfc": lost("The scores of label words are not calibrated."),
    "first_sent_limit other_sent_limit": lost("Only the whole prompt is cut, to task.max_length."),
    "data_dir num_train num_dev num_k train_set_seed": lambda value, source: Advice({}, _ALL_ROWS, "to do"),
    "num_eval": renamed("max_eval_samples"),
    "evaluate_during_training": rules.evaluation_strategy,
    "tag result_file verbose save_model save_on_interrupt no_auto_device efficient_zero_order": needless(),
}

_OF_SPSA: dict[str, Rule] = {
    "optimizer optim": _trainer,
    "q N": renamed("directions"),
    "batch_size prompt_batch_size": renamed("per_direction_batch_size"),
    "thre D": lost("FZOO has no such setting here.", 1),
    "min_num_machines": renamed("replicas"),
    "port start_ip self_ip increment_time buffer_time inference_time use_different_gpu send_full_grad": needless(
        "Ray connects the machines, and paces them."
    ),
}
"""Names that mean something else, or nothing, outside of zeroth-order files."""

_OF_EVOLUTION: dict[str, Rule] = {
    "alpha": renamed("learning_rate"),
    "lr_scale": lost("learning_rate has a default, and another scale. `zoray tune` finds it."),
    "num_iterations": renamed("max_steps"),
    "generation_length": renamed("task.max_new_tokens"),
    "rank": lost("It is the rank of EGGROLL's noise, which cannot be chosen here, and not that of an adapter."),
    "noise_reuse": lost("Each step has new directions.", 1),
    "freeze_nonlora": lost("The key trainable says what is trained."),
    "parallel_generations_per_gpu": lost("A step has per_direction_batch_size prompts for each direction."),
}


def rule_in_context(keys: Keys, source: GivenKeys) -> Rule | None:
    """Return the rule for a key that only its value or the file's method shows to be theirs. It may be ours too."""
    value = source.values[keys]
    if keys in (("task", "prompt"), ("task", "template")) and is_starred(value):
        return published_prompts.template
    if keys == ("task", "label_words") and isinstance(value, str) and value.startswith("{"):
        return published_prompts.label_words
    if len(keys) > 1 or value is None:
        return None
    (name,) = keys
    if name in ("lora_r", "lora_alpha") and source.get("lora", "apply_lora", "use_lora") is False:
        return needless("LoRA is off.")
    if source.spsa_method is None:
        return None
    if name == "method" and str(value) not in METHODS and ZEROTH_ORDER.fullmatch(str(value).lower()):
        return _trainer
    if name == "learning_rate" and _is_qzo(source):
        return lost(_RELATIVE)
    if name == "eos_token" and source.accepts("task.answer") and source.accepts("task.stop"):
        return renamed("task.stop")
    if name == "num_epochs" and source.get("lr_scale", "noiser") is not None:  # EGGROLL's word for steps
        return renamed("max_steps")
    table = _OF_SPSA | _OF_EVOLUTION if source.spsa_method == "evolution" else _OF_SPSA
    return next((rule for names, rule in table.items() if name in names.split()), None)
