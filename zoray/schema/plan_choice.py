"""Chooses the plan of a run's steps by its estimator, its method, `lower_blocks` and `privacy`."""

from __future__ import annotations

import math

from zoray.schema.backprop import optimizer_rules
from zoray.schema.estimators import ESTIMATORS
from zoray.schema.keys import TopLevelKeys
from zoray.schema.plan import GroupPlan, HybridPlan, Plan, PrivateDirectionPlan, PrivateExamplePlan, SharedBatchPlan
from zoray.schema.trainables import TrainableCalibrated
from zoray.schema.traits import Trait
from zoray.spsa.methods import METHODS

GROUP = 8
"""Directions that share a batch with `calibrated` and `find_rate`, unless a pass has more."""


def choose_plan(config: TopLevelKeys) -> Plan:
    """Return the plan of a run's first step."""
    return _example_plan(config) if ESTIMATORS[config.estimator].backpropagates else _direction_plan(config)


def divides_groups(config: TopLevelKeys) -> bool:
    """Return whether `GROUP` directions share a batch even if passes are smaller. Otherwise each pass has its own."""
    is_recipe = isinstance(config.trainable, TrainableCalibrated) or config.find_rate
    is_inherited = config.inherited is not None and Trait.BATCH_FOR_EACH_PASS in config.inherited.traits
    return config.estimator == "spsa" and config.method == "grouped" and is_recipe and not is_inherited


def _example_plan(config: TopLevelKeys) -> Plan:
    balanced = optimizer_rules(vars(config)).fast_passes and config.task.architecture == "causal"
    shape = config.batch_size, config.per_pass_batch_size, balanced
    if config.privacy:
        return PrivateExamplePlan(*shape, parts=config.privacy.parts)
    return HybridPlan(*shape) if config.lower_blocks == "spsa" else ESTIMATORS[config.estimator].plan_class(*shape)


def _direction_plan(config: TopLevelKeys) -> Plan:
    variant = METHODS[config.method].estimator
    width = config.directions_per_pass
    shape = config.directions, width, config.per_direction_batch_size, variant == "two_sided_with_curvature"
    if config.privacy:
        return PrivateDirectionPlan(*shape, parts=config.privacy.parts)
    if variant == "grouped":
        is_divided = divides_groups(config) and GROUP % width == 0
        return GroupPlan(*shape, passes_per_group=math.ceil(min(GROUP, config.directions) / width) if is_divided else 1)
    return SharedBatchPlan(*shape) if variant == "one_sided" else ESTIMATORS[config.estimator].plan_class(*shape)
