"""The values of the key `estimator`: which keys belong to each, and how it divides a step."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

from zoray.schema.plan import DirectionPlan, ExamplePlan, Plan


class RecipeRules(NamedTuple):
    """What a value of `estimator` means for the rest of a run. `zoray.step.recipe` builds its stages.

    Attributes:
        backpropagates: Whether passes differentiate a loss.
        plan_class: Its plan, unless the method, `lower_blocks` or `privacy` needs another.
        implied_by: Keys that choose this estimator in a file that names none.
        keys: Keys that belong to this estimator alone, each with the nearest key of another one.
    """

    backpropagates: bool
    plan_class: Callable[..., Plan]
    implied_by: tuple[str, ...]
    keys: Mapping[str, str | None]


SPSA = RecipeRules(
    backpropagates=False,
    plan_class=DirectionPlan,
    implied_by=("method", "find_rate"),
    keys={
        "method": None,
        "find_rate": None,
        "epsilon": None,
        "directions": "bytes_per_step",
        "per_direction_batch_size": "batch_size",
        "directions_per_pass": "per_pass_batch_size",
        "directions_per_group": None,
    },
)

BACKPROP = RecipeRules(
    backpropagates=True,
    plan_class=ExamplePlan,
    implied_by=("optimizer", "loss"),
    keys={
        "batch_size": "per_direction_batch_size",
        "per_pass_batch_size": "directions_per_pass",
        "bytes_per_step": "directions",
        "aggregation": None,
        "backprop_blocks": None,
        "lower_blocks": None,
        "gradient_checkpointing": None,
        "optimizer": "method",
        "loss": "objective",
        "warmup_steps": None,
        "warmup_ratio": None,
        "slope_bits": None,
        "max_grad_norm": None,
        "adam_beta1": None,
        "adam_beta2": None,
        "adam_epsilon": None,
        "beta": None,
        "scale_rewards": None,
        "mask_truncated_completions": None,
    },
)

ESTIMATORS = {
    "spsa": SPSA,
    "backprop": BACKPROP,
}

if TYPE_CHECKING:
    EstimatorName = str
else:
    EstimatorName = Literal[*ESTIMATORS]


def backpropagates(estimator: object) -> bool:
    """Return whether an unchecked value of `estimator` names one that differentiates a loss."""
    return str(estimator) in ESTIMATORS and ESTIMATORS[str(estimator)].backpropagates
