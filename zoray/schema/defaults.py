"""The defaults of each recipe, as a table. A run's config.yaml keeps the result; benchmarks/RESULTS.md has the trials.

A row of a table is a condition and the defaults of the runs that meet it, or a function that computes them. Later rows
win. A key that no row has gets the default of its declaration in `zoray.schema.keys`. `with_defaults` applies the
tables to a run file's keys, which are not validated yet. `zoray.run_file` adds what needs the model or the data.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from zoray.schema.backprop import loss_name, loss_rules, optimizer_name, optimizer_rules
from zoray.schema.estimators import ESTIMATORS, backpropagates
from zoray.schema.keys import TopLevelKeys
from zoray.schema.privacy import with_default_parts
from zoray.schema.tasks import count_label_words, section_of
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import CausalLMTask, ClassificationTask
from zoray.schema.trainables import TRAINABLES, TrainableCalibrated, trainable_name
from zoray.schema.traits import Trait
from zoray.schema.unused_keys import estimator_name

Keys = Mapping[str, Any]
Table = list[tuple[str, Keys | Callable[[Keys, Keys], Keys]]]
"""Each row names one of `_CONDITIONS`. Its function gets the run file's keys, and the defaults of the rows above."""

GROUP = 8
"""Directions that share a batch with `calibrated` and `find_rate`."""


# Every run. The other tables win over this one.

COMMON: Table = [
    ("on CPUs", {"directions_per_pass": 2, "per_pass_batch_size": 4}),
    ("on GPUs", {"directions_per_pass": 8, "per_pass_batch_size": 8}),
    # Norms that round their input, such as `LlamaRMSNorm`, round a perturbation of 0.001 away. The forward's rounding
    # error makes up 1 to 2% of a slope's square at 0.001, but only 0.2% at 0.003, where bfloat16 learns like float32.
    ("16 bits", {"epsilon": 3e-3}),
    # Noise is the same for any batch, so large ones learn more. Even slopes of 4 bits would add 3 % to its variance.
    ("privacy", {"batch_size": 128, "per_pass_batch_size": 8, "slope_bits": 8, "replicas": 1, "check_share": 0.0}),
    ("privacy", {"method": "mezo", "directions": 4, "per_direction_batch_size": 64}),
    # Generation costs little more for many rows than for few, so a pass has many directions.
    ("rewards", {"method": "evolution", "directions": 32, "directions_per_pass": 8}),
]


# The recipe `optimizer: adamw`, and any other elementwise optimizer

ADAMW: Table = [
    ("always", {"trainable": {"lora": {"r": 2, "lora_alpha": 16, "target_modules": "all-linear"}}}),
    ("always", {"learning_rate": None}),  # `adamw_rate` needs the model
    ("privacy", {"batch_size": 1024}),  # a fifth of 5,000 rows: signal over noise grows with the batch
    # A probe's features have a norm near 1. On TREC, half or twice this rate is within a point.
    ("a private probe", {"trainable": "head", "learning_rate": 0.2}),
    ("rewards", {"batch_size": 4, "per_pass_batch_size": 2, "task": {"samples": 8, "temperature": 1.0}}),
    # The policy changes its own gradient, and a long momentum overshoots toward the first rewards.
    ("rewards with adamw", {"adam_beta1": 0.5}),
]

_RATE_TIMES_WIDTH = 1.73
"""AdamW's rate times the hidden size. A step changes a layer's output in proportion to its number of inputs."""

_HIGHEST_DEFAULT_RATE = 4e-3

_STEPS_AT_FULL_RATE = 300
"""Number of steps beyond which AdamW's rate falls with the fourth root of the run's length."""

_WITH_A_HEAD = 0.3
"""Multiplier of AdamW's rate for a classifier. At the full rate, RoBERTa collapses to a single class."""


def adamw_rate(config: TopLevelKeys, hidden_size: int) -> float:
    """Return AdamW's learning rate for the model's width, the run's length, and the factor of its loss."""
    rate = min(_HIGHEST_DEFAULT_RATE, _RATE_TIMES_WIDTH / hidden_size)
    if config.task.architecture == "classifier":
        rate *= _WITH_A_HEAD
    rate *= math.sqrt(_noise_factor(config.max_steps, _STEPS_AT_FULL_RATE))
    return _rounded(_rounded(rate) * loss_rules(vars(config)).rate_factor)


def adamw_after_probe(config: TopLevelKeys) -> dict[str, Any]:
    """Return a higher rate with a warmup, for a head that starts from a linear probe. `config` has `adamw_rate`."""
    warmup = default_warmup(config)
    if not warmup or config.learning_rate is None:
        return {}
    return {"learning_rate": _rounded(config.learning_rate * 0.5 / _WITH_A_HEAD), "warmup_steps": warmup}


def default_warmup(config: TopLevelKeys) -> int:
    """Return the warmup of a run that starts from trained weights: 0 if its rate is constant, or it names its own.

    Adam's first steps move every weight by the whole rate, and a linear probe's logits magnify that.
    """
    has_warmup = not config.model_fields_set.isdisjoint(("warmup_steps", "warmup_ratio"))
    if has_warmup or config.lr_scheduler_type.startswith("constant"):
        return 0
    return min(20, int(0.2 * config.max_steps))


def loss_for_pairs(given: Keys) -> str | None:
    """Return the `loss` to fill in if the data turn out to be preference pairs, or None."""
    is_adamw = backpropagates(estimator_name(given)) and optimizer_name(given) == "adamw"
    return "dpo" if is_adamw and given.get("loss") is None else None


# The recipe `trainable: calibrated`


def _calibrated_step(given: Keys, defaults: Keys) -> Keys:
    """Return the directions and the learning rate for the number of label words, a new head, and the run's length."""
    task = section_of(given.get("task"))
    step = {**defaults, **task.defaults("calibrated")}
    rate = defaults["learning_rate"]
    words = count_label_words(given.get("task"))
    if words > 2:
        step |= _step_for(words, {**step, **given})
        # Between the usual size and that for the words, the rate grows so that a step adds as much noise.
        rate *= math.sqrt(max(1.0, min(_directions(given, step), _directions_for(words)) / 32))
    if task is ClassificationTask and Trait.SEEDED_HEAD not in dict(given.get("inherited") or {}).get("traits", ()):
        # A head that starts from a linear probe leaves little to gain and much to lose. A step's noise then outweighs
        # its gain, so the best rate grows in proportion to the directions.
        rate *= 0.125 * max(1.0, min(_directions(given, step), 128) / 32)
    return {"directions": step["directions"], **_rate_for_length(given, {**step, "learning_rate": rate})}


CALIBRATED: Table = [
    ("SPSA", {"method": "grouped", "directions": 32, "directions_per_pass": GROUP, "per_direction_batch_size": 2}),
    ("SPSA", {"learning_rate": 1.4e-2}),  # at the slope `TARGET_SLOPE`
    ("causal_lm", {"directions": 64, "per_direction_batch_size": 1}),  # each example has many labeled tokens
    ("no targets", {"learning_rate": 2e-2}),
    ("rewards", {"method": "evolution", "epsilon": 1e-2, "directions": 16, "per_direction_batch_size": 2}),
    ("SPSA", _calibrated_step),
]


def step_for_classes(config: TopLevelKeys, classes: int) -> dict[str, Any]:
    """Return the size of a step for a head that starts from a linear probe: that for as many label words."""
    is_recipe = isinstance(config.trainable, TrainableCalibrated) and config.method == "grouped"
    return _step_for(classes, vars(config)) if is_recipe and classes > 2 else {}


def _step_for(classes: int, keys: Keys) -> dict[str, Any]:
    """Return the directions for more than two label words or classes, if `max_batch_size` allows them."""
    limit, batch_size = keys.get("max_batch_size"), keys["per_direction_batch_size"]
    directions = _directions_for(classes)
    is_too_large = isinstance(limit, int) and isinstance(batch_size, int) and directions * batch_size > limit
    return {} if is_too_large else {"directions": directions}


def _directions_for(classes: int) -> int:
    return min(16 * classes, 128)  # each class is one more contrast to learn


# The recipe `trainable: head`

_WIDE_PASSES = {"directions": 512, "directions_per_pass": 64}
"""With these, TREC's loss ends within 0.1 % of its optimum, and with half of them within 1 %."""


def _wide_passes(given: Keys, defaults: Keys) -> Keys:
    """Return wide passes, unless one of their keys has another value: their ratio decides the number of examples."""
    return _WIDE_PASSES if all(given.get(key) in (None, value) for key, value in _WIDE_PASSES.items()) else {}


HEAD: Table = [
    ("no privacy", {"method": "bold_driver", "epsilon": 1e-3, "max_steps": 100}),
    # Directions cost no forward pass of the model. A probe learns from passes x batch size examples. A run file
    # raises these 2,048 to all its rows.
    ("no privacy", {"directions": 256, "directions_per_pass": 32, "per_direction_batch_size": 256}),
    ("no privacy", _wide_passes),
]


# `optimizer: muon`


def muon_rate(max_steps: Any) -> float:
    """Return Muon's learning rate. It is relative to the weights, so it suits any model.

    With SmolLM2-135M, 0.014 learns less of E2E in 30 steps, and as much of TREC in 60. Beyond those the rate falls:
    most of a step is a random walk, which grows as rate * sqrt(steps).
    """
    return _rounded(0.022 * _noise_factor(max_steps, 60))


def _muon_rate_for_loss(given: Keys, defaults: Keys) -> Keys:
    return {"learning_rate": _rounded(muon_rate(given.get("max_steps")) * loss_rules(given).rate_factor)}


MUON: Table = [
    ("always", _muon_rate_for_loss),
    ("privacy", {"batch_size": 1024}),
    ("a private probe", {"learning_rate": 0.2}),
    ("rewards", {"batch_size": 4, "per_pass_batch_size": 2, "task": {"samples": 8, "temperature": 1.0}}),
]


# SPSA with `find_rate`, and on other trainables. With rewards, epsilon must change some completions, or slopes are 0.


def _rate_for_length(given: Keys, defaults: Keys) -> Keys:
    """Return the rate in two digits, lowered if the run has more steps than a step has directions: noise adds up."""
    factor = _noise_factor(given.get("max_steps"), _directions(given, defaults))
    return {"learning_rate": _rounded(defaults["learning_rate"] * factor)}


FIND_RATE: Table = [
    ("always", {"method": "grouped", "directions": 32, "directions_per_pass": GROUP, "per_direction_batch_size": 2}),
    ("always", {"learning_rate": 1.4e-2}),  # at the slope `TARGET_SLOPE`
    ("always", _rate_for_length),
]

LORA: Table = [("rewards", {"epsilon": 2e-2, "learning_rate": 4e-2})]  # three times that epsilon breaks all completions


def _subspace_rate(given: Keys, defaults: Keys) -> Keys:
    """Return the rate for any model: the bases are scaled so that an epsilon of 0.001 changes a token's loss by 0.1.

    The best rates in a simulation: 0.01 for 20 steps, 0.004 for 100, 0.0025 for 400.
    """
    rate = 1e-2 * _noise_factor(given.get("max_steps") or defaults["max_steps"], 20)
    return {"learning_rate": _rounded(rate, digits=1)}


SUBSPACE: Table = [
    ("always", {"method": "evolution", "max_steps": 100}),
    ("always", _subspace_rate),
    ("rewards", {"epsilon": 1e-2, "learning_rate": 2e-2}),
]

SCALES: Table = [
    # It is relative to a scale. With SmolLM2-135M, it moves the difference of two label words' logits by about 0.1.
    ("float32", {"epsilon": 1e-2}),
    ("16 bits", {"epsilon": 3e-2}),
    # The best of three rates in a linearized simulation of 50 steps on SST-2. `curvature` does as well at its own.
    ("method evolution", {"method": "evolution", "learning_rate": 6e-2}),
    ("rewards", {"epsilon": 3e-2, "learning_rate": 6e-2}),
]

_OF_TRAINABLES = {"lora": LORA, "calibrated": CALIBRATED, "head": HEAD, "subspace": SUBSPACE, "scales": SCALES}


# Applying the tables


def with_defaults(given: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a run file, with its defaults.

    Each of these wins over those before it: `COMMON`, the trainable's table, `TaskSection.defaults` of a user's task,
    and the table of the optimizer or of `find_rate`.
    """
    if given.get("accelerator_type"):
        given = {"gpus_per_replica": 1} | given
    task = section_of(given.get("task"))
    estimator = estimator_name(given)
    of_optimizer: dict[str, Any] = {}
    if backpropagates(estimator):
        of_optimizer = _look_up(ADAMW if optimizer_rules(given).is_elementwise else MUON, given)
        of_optimizer["loss"] = loss_name(given)
        given = _with_sections(given | {"optimizer": optimizer_name(given)}, of_optimizer)
    elif estimator in ESTIMATORS:
        own = ESTIMATORS[estimator].keys  # a null in one of these stands for its default
        given = {key: value for key, value in given.items() if value is not None or key not in own}
        if _finds_rate(given):
            given |= {key: value for key, value in _look_up(FIND_RATE, given).items() if given.get(key) is None}
    name = trainable_name(given.get("trainable"), classifies=task.classifies)
    if TRAINABLES[name].section and isinstance(given["trainable"], str):
        given = given | {"trainable": {given["trainable"]: {}}}
    if given.get("dtype") in (None, "auto"):
        # With GPUs it stays open until a replica has one, and `RunConfig.with_dtype` asks for the defaults again.
        given = given | {"dtype": "auto" if given.get("gpus_per_replica") else "float32"}

    defaults = _look_up(COMMON + _OF_TRAINABLES.get(name, []), given) | task.defaults(name)
    if given.get("method") not in (None, defaults.get("method")):
        defaults.pop("learning_rate", None)  # it belongs to the default method
    defaults |= of_optimizer | {"estimator": estimator}
    chosen = {key: value for key, value in given.items() if value is not None or key not in defaults}
    if (name == "calibrated" or given.get("find_rate")) and (defaults | chosen).get("method") == "grouped":
        chosen["directions_per_group"] = GROUP if (group := given.get("directions_per_group")) is None else group
    return with_default_parts(defaults | chosen)


def _look_up(table: Table, given: Keys) -> dict[str, Any]:
    defaults: dict[str, Any] = {}
    for condition, row in table:
        if _CONDITIONS[condition](given):
            defaults |= row(given, defaults) if callable(row) else row
    return defaults


def _with_sections(given: dict[str, Any], defaults: Keys) -> dict[str, Any]:
    """Fill in an optimizer's `trainable` and `task`, key by key. The other tables depend on them."""
    trainable, default = given.get("trainable"), defaults.get("trainable")
    if default == "head":
        given = given | {"trainable": trainable or default}
    elif default and trainable in (None, "lora"):
        given = given | {"trainable": {"lora": dict(default["lora"])}}
    elif default and isinstance(trainable, dict) and isinstance(trainable.get("lora"), dict):
        given = given | {"trainable": trainable | {"lora": default["lora"] | trainable["lora"]}}
    if "task" in defaults and isinstance(given["task"], dict):
        given = given | {"task": defaults["task"] | given["task"]}
    return given


def _finds_rate(given: Keys) -> bool:
    is_on_loss = section_of(given.get("task")).has_targets and given.get("objective") in (None, "loss")
    is_grouped = given.get("method") in (None, "grouped")
    return given.get("find_rate") is True and is_grouped and is_on_loss and given.get("privacy") is None


def _is_private_probe(given: Keys) -> bool:
    """Return whether a private run names a linear probe, or has a classification head and no key that one refuses."""
    task = section_of(given.get("task"))
    if given.get("privacy") is None:
        return False
    if given.get("trainable") is not None:
        return TRAINABLES[trainable_name(given["trainable"], classifies=task.classifies)].is_linear_probe
    memory = given.get("memory")
    kind = memory.get("kind") if isinstance(memory, Mapping) else getattr(memory, "kind", None)
    return (
        issubclass(task, ClassificationTask)
        and optimizer_name(given) == "adamw"
        and given.get("loss") in (None, "likelihood")
        and kind in (None, "resident")
        and not any(given.get(key) for key in ("backprop_blocks", "trainable_tokens", "num_train_epochs"))
    )


def _has_rewards(given: Keys) -> bool:
    return issubclass(section_of(given.get("task")), RewardTask)


_CONDITIONS: dict[str, Callable[[Keys], object]] = {
    "always": lambda given: True,
    "on CPUs": lambda given: not given.get("gpus_per_replica"),
    "on GPUs": lambda given: given.get("gpus_per_replica"),
    "float32": lambda given: given["dtype"] == "float32",
    "16 bits": lambda given: given["dtype"] in ("bfloat16", "float16"),
    "privacy": lambda given: given.get("privacy") is not None,
    "no privacy": lambda given: given.get("privacy") is None,
    "a private probe": _is_private_probe,
    "SPSA": lambda given: not backpropagates(estimator_name(given)),
    "method evolution": lambda given: given.get("method") == "evolution",
    "causal_lm": lambda given: issubclass(section_of(given.get("task")), CausalLMTask),
    "no targets": lambda given: not section_of(given.get("task")).has_targets,
    "rewards": _has_rewards,
    "rewards with adamw": lambda given: _has_rewards(given) and optimizer_name(given) == "adamw",
}


def _directions(given: Keys, defaults: Keys) -> int:
    """Return the run file's `directions`, or the default. The key's own check reports a wrong value."""
    directions = given.get("directions")
    return directions if type(directions) is int and directions > 0 else int(defaults["directions"])


def _noise_factor(steps: Any, at_full_rate: int) -> float:
    """Return the factor of the learning rate at which `steps` steps add no more noise than `at_full_rate` steps."""
    return math.sqrt(at_full_rate / steps) if isinstance(steps, int | float) and steps > at_full_rate else 1.0


def _rounded(rate: float, digits: int = 2) -> float:
    return float(f"{rate:.{digits}g}")
