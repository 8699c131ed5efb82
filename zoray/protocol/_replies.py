"""Whether a reply has the form that its item calls for. Whatever reads results later relies on that.

A plausible result with wrong numbers is a matter for `checks` and `digests`.
"""

from __future__ import annotations

import math

import numpy as np

from zoray.estimators._sites import Sites
from zoray.estimators.backprop import Backprop
from zoray.estimators.base import Estimator
from zoray.estimators.hybrid import Hybrid
from zoray.estimators.spsa import Spsa
from zoray.evaluation import Evaluation
from zoray.ledger.commits import SLOPE_BLOCK
from zoray.losses.policy_gradient import PolicyGradient
from zoray.methods.passes import PassResult, PassSketches
from zoray.optimizers.muon import Muon
from zoray.optimizers.slopes import SlopeOptimizer
from zoray.protocol.messages import DigestValue, Kind, Reply
from zoray.protocol.state import State


def defect_of(state: State, reply: Reply) -> str | None:
    """Say what is malformed in a reply, or return None."""
    match reply.item.kind, reply.payload:
        case Kind.PASS, PassResult() as result:
            return _of_pass(state, reply.item.part, result)
        case Kind.EVAL, Evaluation(square_sum=squares):
            return "a negative sum of squares" if squares < 0 else None
        case Kind.DIGEST | Kind.SNAPSHOT, DigestValue():
            return None
    return "the result of another kind of item"


def _of_pass(state: State, part: int, result: PassResult) -> str | None:
    if part not in range(len(state.passes)):
        return "a pass that no step has"
    if not (_is_size(result.apply_seconds) and _is_size(result.probe_seconds)):
        return "a time that is negative or not finite"
    if state.settings.private and not (len(result.statistics) == 1 and _is_size(result.statistics[0])):
        return "no valid epsilon"
    estimator = state.settings.estimator
    return _for_estimator(
        estimator.estimator if isinstance(estimator, Sites) else estimator, state.passes[part], result
    )


def _for_estimator(estimator: Estimator, directions: range, result: PassResult) -> str | None:
    """Check what the estimator's `decide` reads. A user's own `decide` may expect anything."""
    decide = type(estimator).decide
    if decide is Spsa.decide:
        return _of_slopes(result, len(directions)) if result.sketches is None else "the result of a backward pass"
    if isinstance(estimator, Backprop) and decide in (Backprop.decide, Hybrid.decide):
        optimizer = estimator.optimizer
        if type(optimizer).decide in (Muon.decide, SlopeOptimizer.decide):
            return _of_slopes(result, int(isinstance(estimator, Hybrid))) or _of_backward_pass(estimator, result)
    return None


def _of_slopes(result: PassResult, directions: int) -> str | None:
    if len(result.slopes) != directions:
        return f"{len(result.slopes)} slopes for {directions} directions"
    return None if _is_size(result.scale) else f"the scale {result.scale}"


def _of_backward_pass(estimator: Backprop, result: PassResult) -> str | None:
    sketches = result.sketches
    if sketches is None:
        return "no result of a backward pass"
    if sketches.targets and not math.isfinite(result.loss):
        return f"targets with the loss {result.loss}"
    if sketches.targets and isinstance(estimator.loss, PolicyGradient) and not result.noise >= 0:
        return f"rewards with the standard deviation {result.noise}"
    if not (sketches.scales or sketches.slopes):
        return None  # the gradient is zero, or not finite
    return _of_gradient(estimator, sketches) if sketches.targets else "a gradient without targets"


def _of_gradient(estimator: Backprop, sketches: PassSketches) -> str | None:
    sizes = [rows * cols for rows, cols in estimator.ranks]
    if bits := estimator.slope_bits:
        scales = sum(-(-size // SLOPE_BLOCK) for size in sizes)
        slopes = scales * SLOPE_BLOCK * bits // 8
    else:
        scales = 4 * len(sizes)
        slopes = sum(sizes)
    if len(sketches.slopes) != slopes:
        return f"{len(sketches.slopes)} bytes of slopes instead of {slopes}"
    if len(sketches.scales) != scales:
        return f"{len(sketches.scales)} bytes of scales instead of {scales}"
    if not bits and not all(map(_is_size, np.frombuffer(sketches.scales, "<f4").tolist())):
        return "a scale that is negative or not finite"
    return None


def _is_size(value: float) -> bool:
    return 0 <= value < math.inf
