"""Chooses the plan of a run's steps by its estimator, its method, `lower_blocks` and `privacy`."""

from __future__ import annotations

import math

from zoray.schema.backprop import optimizer_rules
from zoray.schema.estimators import ESTIMATORS
from zoray.schema.keys import TopLevelKeys
from zoray.schema.plan import GroupPlan, HybridPlan, Plan, PrivateDirectionPlan, PrivateExamplePlan, SharedBatchPlan
from zoray.spsa.methods import METHODS


def choose_plan(config: TopLevelKeys) -> Plan:
    """Return the plan of a run's first step."""
    return _example_plan(config) if ESTIMATORS[config.estimator].backpropagates else _direction_plan(config)


def _example_plan(config: TopLevelKeys) -> Plan:
    balanced = optimizer_rules(vars(config)).fast_passes and config.task.architecture == "causal"
    shape = config.batch_size, config.per_pass_batch_size, balanced
    if config.privacy:
        return PrivateExamplePlan(*shape, parts=config.privacy.parts)
    return HybridPlan(*shape) if config.lower_blocks == "spsa" else ESTIMATORS[config.estimator].plan_class(*shape)


def _direction_plan(config: TopLevelKeys) -> Plan:
    variant = METHODS[config.method].estimator
    sizes = config.directions, config.directions_per_pass, config.per_direction_batch_size
    shape = *sizes, variant == "two_sided_with_curvature"
    if config.privacy:
        return PrivateDirectionPlan(*shape, parts=config.privacy.parts)
    if variant == "grouped":
        return _group_plan(config)
    return SharedBatchPlan(*shape) if variant == "one_sided" else ESTIMATORS[config.estimator].plan_class(*shape)


def _group_plan(config: TopLevelKeys) -> Plan:
    most = config.directions_per_pass
    group = config.directions_per_group or most
    width = most // group * group or max(size for size in range(1, most + 1) if group % size == 0)
    return GroupPlan(
        config.directions,
        width,
        config.per_direction_batch_size,
        passes_per_group=math.ceil(min(group, config.directions) / width),
        group_width=min(group, width),
    )
