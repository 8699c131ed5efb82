"""`optimizer: adamw`: the step of `torch.optim.AdamW` (Loshchilov and Hutter 2019), with the same bits everywhere.

A commit holds the step's gradient, as `SlopeCodec` has quantized it. Every replica decodes it, clips its norm, and runs
the optimizer. So the moments are a function of the ledger alone. Nothing local is kept, such as error feedback.
This module has the rule of a step. `moments` has the state of a replica, and applies the rule to the weights.
"""

from __future__ import annotations

import logging
import math
from abc import abstractmethod
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, ClassVar, Self

from zoray.errors import ConfigError, NumericsError
from zoray.ledger.commits import SLOPE_BLOCK, float32, make_commit
from zoray.schema import RunConfig
from zoray.schema.backprop import ELEMENTWISE, OPTIMIZERS
from zoray.shards.optimizer_state import OptimizerState
from zoray.spsa.methods.base import total
from zoray.spsa.methods.probes import StepUpdate
from zoray.spsa.update import exact
from zoray.step.codecs.base import Aggregation, GradientCodec, StepScale
from zoray.step.codecs.rounding import Rounding
from zoray.step.codecs.slopes import MeanSlopes, SlopeCodec
from zoray.step.optimizers.base import GradientOptimizer
from zoray.step.optimizers.moments import Moments, trial_digest, working_bytes
from zoray.step.records import Step, StepGradient

if TYPE_CHECKING:
    import torch

    from zoray.shards.base import WeightStore
    from zoray.spsa.directions import Layout


_LARGEST_COMMIT = 2**28

BYTES_PER_WEIGHT = 14
"""Memory of AdamW for each trained weight: two moments and a gradient in float32, and a few messages."""

_SMALLEST_MOMENT = 1e-28
"""Floor of the moments. Denormal numbers are slow, and some processes flush them to zero."""

_SHARE_OF_BLOCK = 0.1
"""Fraction of a block's mean v that is added to each weight's v for its gradient scale.

Without it, a weight whose tiny gradient suddenly grows would dominate its block, and drown the others in quantization
noise.
"""

_SMALLEST_SIZE = 1e-9


@dataclass(frozen=True)
class SlopeOptimizer(GradientOptimizer[MeanSlopes]):
    """Base class of elementwise optimizers for adapters. A subclass names its `moments`, and implements `direction`.

    The optimizer runs on every replica. It gets each step's gradient after quantization to a few bits per weight.

    Args:
        bits: Bits that are sent for each trained weight: 1, 2, 4 or 8. Default: 2.
        max_grad_norm: Norm to which a step's gradient is clipped, or 0 for no clipping. Default: 1.0.
        seed: Seed of the random rotation before quantization. Default: 0.

    Attributes:
        moments: Names of the state tensors that it keeps between steps. They start as zeros. Default: none.

    Example:
        SGD on the sign of the momentum:

        >>> class Signum(zoray.SlopeOptimizer):
        ...     moments = ("momentum",)
        ...
        ...     def direction(self, gradient, moments, count):
        ...         moments["momentum"] = 0.9 * moments["momentum"] + 0.1 * gradient
        ...         return moments["momentum"].sign()
        >>> first, second = zoray.train_steps(model, get_batch, optimizer=Signum(), learning_rate=1e-4, max_steps=2)
        >>> second.loss < first.loss
        True
    """

    bits: int = 2
    max_grad_norm: float = 1.0
    seed: int = 0

    keys, is_elementwise, fast_passes = ELEMENTWISE
    moments: ClassVar[tuple[str, ...]] = ()

    @abstractmethod
    def direction(self, gradient: torch.Tensor, moments: dict[str, torch.Tensor], count: int) -> torch.Tensor:
        """Update the moments, and return d for the step: weights <- decay * weights - learning rate * d.

        It must give the same bits on all machines; `zoray.exact` says which operations do.

        Args:
            gradient: Gradient of all trained weights, float32 (blocks, 128).
            moments: The tensors that `moments` names, each of the gradient's shape.
            count: Number of this step among those that change the weights, from 1.
        """

    def usual_size(self, moments: dict[str, torch.Tensor]) -> torch.Tensor | None:
        """Return a positive gradient scale for each weight, (blocks, 128), or None to scale all weights alike.

        The gradient is divided by it before quantization, so a weight's quantization noise is proportional to its
        scale. `AdamW` returns about sqrt(v). Default: None.
        """
        return None

    def repeated_share(self, steps: int) -> float:
        """Return how much of an update momentum repeats in the next `steps` steps, as a multiple of that update.

        A run with `delay` uses it to extrapolate the weights. Default: 0.
        """
        return 0.0

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        return cls(config.slope_bits, config.max_grad_norm, config.seed)

    def describe(self, budget: int) -> str:
        return f"{type(self).__name__} on {self.bits}-bit slopes"

    def memory_bytes(self, weights: int) -> int:
        """Return the bytes of the moments, the gradient and a step's temporary tensors."""
        per_weight = BYTES_PER_WEIGHT + 4 * (len(self.moments) - len(AdamW.moments))
        return per_weight * weights + working_bytes(weights, _steps_in_chunks(self))

    def make_codec(self, budget: int, aggregation: Aggregation, loss: StepScale) -> GradientCodec[MeanSlopes]:
        return SlopeCodec(loss=loss, aggregation=aggregation, bits=self.bits, seed=self.seed)

    def commit(self, step: Step, combined: StepGradient[MeanSlopes]) -> StepUpdate:
        """Return the commit of a step: its quantized gradient, its learning rate, and the optimizer's step count."""
        loss = combined.loss
        slopes = combined.values.slopes
        is_skipped = math.isnan(loss)
        rate = 0.0 if is_skipped else float32(step.learning_rate)
        if not math.isfinite(rate):
            what = f"the learning rate of step {step.number + 1} is more than a float32 holds"
            raise NumericsError(what, where="learning_rate", advice="lower it")
        (earlier,) = step.state or (0.0,)
        count = earlier if is_skipped else float32(earlier + 1)
        decay = step.decay(loss)
        return StepUpdate(
            make_commit(step.number, rate, decay, loss, (), step.previous, [count], slopes=slopes, pace=step.pace),
            (math.nan if is_skipped else combined.values.rms,),
            share_left_out=combined.share_left_out,
            outliers=combined.outliers,
            directions=len(slopes.scales) * SLOPE_BLOCK,
        )

    def check_layout(self, layout: Layout) -> None:
        check_commit_size(layout.numel, self.bits)

    def make_state(self, memory: WeightStore) -> OptimizerState:
        """Return a replica's optimizer state, with moments of zero. Pass this method to `Replica` as `optimizer`."""
        layout = memory.directions.layout
        self.check_layout(layout)
        device = checked_device(self, str(next(iter(memory.parameters.values())).device))
        return Moments(self, layout, device, in_chunks=_steps_in_chunks(self))


@dataclass(frozen=True)
class AdamW(SlopeOptimizer):
    """AdamW for adapters: the step of `torch.optim.AdamW`, on a gradient that is quantized to a few bits per weight.

    Biases and norms have no weight decay. The learning rate and the weight decay are arguments of `train_steps`.

    Args:
        bits: Bits that are sent for each trained weight: 1, 2, 4 or 8. Default: 2.
        max_grad_norm: Norm to which a step's gradient is clipped, or 0 for no clipping. Default: 1.0.
        seed: Seed of the random rotation before quantization. Default: 0.
        beta1: Decay of the running mean of the gradient. Default: 0.9.
        beta2: Decay of the running mean of its square. Default: 0.999.
        epsilon: Term that is added to the denominator. Default: 1e-8.

    Example:
        >>> from peft import LoraConfig, get_peft_model
        >>> lora = get_peft_model(model, LoraConfig(r=2, target_modules="all-linear"))
        >>> adamw = zoray.AdamW(bits=4)
        >>> first, second = zoray.train_steps(lora, get_batch, optimizer=adamw, learning_rate=1e-3, max_steps=2)
        >>> second.loss < first.loss
        True
    """

    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8

    keys = OPTIMIZERS["adamw"].keys
    moments = ("first", "second")

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        optimizer = super().from_config(config)
        return replace(optimizer, beta1=config.adam_beta1, beta2=config.adam_beta2, epsilon=config.adam_epsilon)

    def direction(self, gradient: torch.Tensor, moments: dict[str, torch.Tensor], count: int) -> torch.Tensor:
        """Update the moments m and v, and return m / (sqrt(v) + epsilon) with bias correction."""
        first = moments["first"].mul_(self.beta1).add_(gradient * (1 - self.beta1)).hardshrink(_SMALLEST_MOMENT)
        moments["first"] = first
        second = moments["second"].mul_(self.beta2).add_((gradient * gradient).mul_(1 - self.beta2))
        second.clamp_(min=_SMALLEST_MOMENT)
        divisor = exact.sqrt(second).mul_(1 / math.sqrt(1 - exact.power(self.beta2, count))).add_(self.epsilon)
        return (first / divisor).mul_(1 / (1 - exact.power(self.beta1, count)))

    def usual_size(self, moments: dict[str, torch.Tensor]) -> torch.Tensor:
        """Return sqrt(v + 0.1 * the mean of v in the weight's block)."""
        second = moments["second"]
        floor = exact.block_means(second).mul_(_SHARE_OF_BLOCK).add_(_SMALLEST_SIZE * _SMALLEST_SIZE)
        return exact.sqrt(second + floor)

    def repeated_share(self, steps: int) -> float:
        """Return beta1 + beta1^2 + ..., with a term for each step."""
        return total([exact.power(self.beta1, exponent) for exponent in range(1, steps + 1)])


def check_commit_size(weights: int, bits: int) -> None:
    """Raise ConfigError if a commit cannot hold slopes of `bits` bits for this number of trained weights."""
    size = Rounding(bits).total_bytes(weights)
    if size > _LARGEST_COMMIT:
        what = f"{weights:,} trained weights take {size:,} bytes a step, and the limit is {_LARGEST_COMMIT:,}."
        raise ConfigError(what, where="trainable", advice="Train fewer weights, or lower slope_bits.")


def _steps_in_chunks(rule: SlopeOptimizer) -> bool:
    """Return whether a step may process the weights in chunks.

    That is known to be safe only for AdamW's own methods. A user's methods are promised all weights in one tensor.
    """
    return type(rule).direction is AdamW.direction and type(rule).usual_size is AdamW.usual_size


@lru_cache
def checked_device(rule: SlopeOptimizer, device: str) -> str:
    """Return `device` if the optimizer gives the same bits there as on the CPU. Otherwise warn, and return "cpu"."""
    if device == "cpu" or trial_digest(rule, device) == trial_digest(rule, "cpu"):
        return device
    text = "the optimizer runs on the CPU, which is slower: on %s it gives other bits"
    logging.getLogger(__name__).warning(text, device)
    return "cpu"
