"""The defaults of SPSA that depend on what else a run file says. benchmarks/RESULTS.md has their measurements."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from zoray.schema.defaults import noise_factor
from zoray.schema.tasks import section_of
from zoray.spsa.methods import METHODS

GROUP = 8
"""Directions that share a batch with `calibrated` and `find_rate`, unless a pass has more."""

GROUPED: dict[str, Any] = {
    "method": "grouped",
    "directions": 32,
    "directions_per_pass": GROUP,
    "per_direction_batch_size": 2,
}
"""The step of `calibrated`, and of a run with `find_rate`."""

RATE = 1.4e-2
"""Learning rate of `calibrated` and of `find_rate` at the slope `TARGET_SLOPE`, before `rate_for_length`."""

_ADAPTER_FACTOR = 100

CRITICAL_DIRECTIONS = 256
"""Directions at which a step learns half of what any number could. A run cannot measure it; a benchmark has."""


def rate_for_length(rate: float, max_steps: Any, directions: int) -> float:
    """Return a rate in two digits, lowered if the run has more steps than a step has directions: noise adds up."""
    return float(f"{rate * noise_factor(max_steps, directions):.2g}")


def found_rate_defaults(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of a run with `find_rate`, and nothing for any other run."""
    if given.get("find_rate") is not True or given.get("method") not in (None, "grouped"):
        return {}
    is_on_loss = section_of(given.get("task")).has_targets and given.get("objective") in (None, "loss")
    if not is_on_loss or given.get("privacy") is not None:
        return {}
    return {**GROUPED, "learning_rate": rate_for_length(RATE, given.get("max_steps"), directions_of(given, GROUPED))}


def directions_of(given: Mapping[str, Any], defaults: Mapping[str, Any]) -> int:
    """Return the run file's `directions`, or the default. The key's own check reports a wrong value."""
    directions = given.get("directions")
    return directions if type(directions) is int and directions > 0 else int(defaults["directions"])


def rate_warnings(name: str, rate: float, *, trains_all: bool) -> list[str]:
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
