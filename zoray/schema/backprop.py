"""The values of the keys `optimizer` and `loss`: which keys belong to each, and which runs it refuses.

Either key may also name a class of the user's, which has the same attributes as an entry here. `zoray.step.optimizers`
and `zoray.step.gradients` have Zoray's own classes. An argument `given` is the keys of a run, validated or not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from zoray.schema import features as has
from zoray.schema.conflicts import check_conflicts
from zoray.schema.names import find_part
from zoray.schema.tasks import section_of


class OptimizerRules(NamedTuple):
    """What an optimizer means for the rest of a run.

    Attributes:
        keys: Keys of the run file that belong to this optimizer alone.
        is_elementwise: Whether a step sends a slope for each trained weight. It then has AdamW's defaults and limits.
        fast_passes: Whether passes may pack rows and fuse adapters, which changes the last bits of a gradient.
    """

    keys: tuple[str, ...]
    is_elementwise: bool
    fast_passes: bool


class LossRules(NamedTuple):
    """What a loss means for the rest of a run.

    Attributes:
        keys: Keys of the run file that only this loss uses.
        rate_factor: Multiplier of the optimizer's default learning rate.
        check: Function that raises a validator's error for a `RunConfig` that cannot use the loss.
    """

    keys: tuple[str, ...]
    rate_factor: float
    check: Callable[[Any], None]


class OptimizerClass:
    """Base of every class that `optimizer` may name. Such a class has the attributes of `OptimizerRules`."""


class LossClass:
    """Base of every class that `loss` may name. Such a class has the attributes of `LossRules`."""


def _check_targets(config: Any) -> None:
    check_conflicts(config, has.LOSS_ON_TARGETS)


def _check_groups(config: Any) -> None:
    if config.teacher:
        check_conflicts(config, has.DISTILLATION)
    check_conflicts(config, has.POLICY_GRADIENT)
    if config.beta:
        check_conflicts(config, has.KL_TERM)


def _check_pairs(config: Any) -> None:
    check_conflicts(config, has.DPO)
    _check_targets(config)


ELEMENTWISE = OptimizerRules(("slope_bits", "max_grad_norm"), is_elementwise=True, fast_passes=True)

OPTIMIZERS = {
    "adamw": ELEMENTWISE._replace(keys=(*ELEMENTWISE.keys, "adam_beta1", "adam_beta2", "adam_epsilon")),
    "muon": OptimizerRules(("bytes_per_step", "lower_blocks"), is_elementwise=False, fast_passes=False),
}

LOSSES = {
    "likelihood": LossRules((), 1.0, _check_targets),
    "policy_gradient": LossRules(("beta", "scale_rewards", "mask_truncated_completions"), 1 / 10, _check_groups),
    "dpo": LossRules(("beta",), 0.5, _check_pairs),
}


def optimizer_name(given: Mapping[str, Any]) -> Any:
    """Return the key `optimizer`, or its default."""
    return "adamw" if given.get("optimizer") is None else given["optimizer"]


def optimizer_rules(given: Mapping[str, Any]) -> OptimizerRules:
    """Return the rules of a run's optimizer, or raise `invalid`."""
    optimizer = find_part(OPTIMIZERS, optimizer_name(given), "optimizer", OptimizerClass, given.get("task"))
    return OptimizerRules(optimizer.keys, optimizer.is_elementwise, optimizer.fast_passes)


def loss_name(given: Mapping[str, Any]) -> Any:
    """Return the key `loss`, or the task's default."""
    return section_of(given.get("task")).default_loss(given) if given.get("loss") is None else given["loss"]


def loss_rules(given: Mapping[str, Any]) -> LossRules:
    """Return the rules of a run's loss, or raise `invalid`."""
    loss = find_part(LOSSES, loss_name(given), "loss", LossClass, given.get("task"))
    return LossRules(loss.keys, loss.rate_factor, loss.check)
