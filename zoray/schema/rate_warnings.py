"""Warns of a learning rate that is valid, and was probably chosen for another optimizer, method or trainable."""

from __future__ import annotations

import math

from zoray.schema.backprop import optimizer_rules
from zoray.schema.defaults import muon_rate
from zoray.schema.run import RunConfig
from zoray.spsa.methods import METHODS

_LOWEST_PROBE_RATE = 0.02
"""A tenth of a private probe's default, and several times any default of LoRA."""

_FAR_BELOW = 10
"""Factor below Muon's default at which a rate was probably chosen for AdamW."""

_ADAPTER_FACTOR = 100


def rate_warnings(config: RunConfig) -> list[str]:
    """Return a sentence for each key of a run's update rule that is probably not meant."""
    return _backprop_warnings(config) if config.recipe_rules.backpropagates else _spsa_warnings(config)


def _backprop_warnings(config: RunConfig) -> list[str]:
    if config.privacy and config.trainable_rule.is_linear_probe and config.peak_rate < _LOWEST_PROBE_RATE:
        return [
            f"a private linear probe hardly learns at learning_rate {config.peak_rate:g}: leave that key out, or "
            "set trainable to lora, which such a rate suits"
        ]
    default = muon_rate(config.max_steps)
    is_muon = not optimizer_rules(vars(config)).is_elementwise
    if not (is_muon and config.loss == "likelihood" and 0 < config.peak_rate * _FAR_BELOW <= default):
        return []
    return [
        f"learning_rate {config.peak_rate:g} is far below the default of {default:g}. It is not AdamW's rate: with "
        "sketches it is relative to the weights. Leave the key out, or set optimizer to adamw."
    ]


def _spsa_warnings(config: RunConfig) -> list[str]:
    if config.find_rate and config.method != "grouped":
        return [f"find_rate has no effect with method {config.method}: it is for method grouped"]
    trains_all = config.trainable == "full"
    warnings = _method_warnings(config.method, config.peak_rate, trains_all=trains_all)
    if not warnings and trains_all and config.method == "curvature":
        return [
            "method curvature learns slowly on all weights. In a new run, leave method and learning_rate out, and "
            "write `trainable: calibrated`; or, to train all weights, `find_rate: true`"
        ]
    return warnings


def _method_warnings(name: str, rate: float, *, trains_all: bool) -> list[str]:
    """Return a warning if a learning rate lies outside of a method's range. Adapters may need far higher rates."""
    method = METHODS[name]
    lowest, highest = method.rate_range or (0.0, math.inf)
    is_high = rate > highest * (1 if trains_all or name == "curvature" else _ADAPTER_FACTOR)
    if not (is_high or 0 < rate < lowest):
        return []
    effect = "the run will probably diverge" if is_high else "the run will hardly learn"
    default = f", whose default is {method.default_learning_rate:g}" if name == "curvature" else ""
    text = f"learning_rate {rate:g} is far too {'high' if is_high else 'low'} for method {name}{default}: {effect}."
    if not is_high and name != "mezo":
        text += " If it is a rate of MeZO, set `method: mezo`; if one of AdamW, `optimizer: adamw`."
    remedy = "the run takes a default" if method.default_learning_rate else "`zoray tune` finds one"
    return [f"{text} Without learning_rate, {remedy}"]
