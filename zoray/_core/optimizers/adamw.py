"""`optimizer: adamw`: the step of `torch.optim.AdamW` (Loshchilov and Hutter 2019), with the same bits everywhere.

A commit holds the step's gradient, as `SlopeCodec` has rounded it. Every replica decodes it, clips its norm, and makes
the step. So the moments are a function of the ledger alone. Nothing local is kept, such as error feedback.

Every process of a sharded replica has all moments, because each runs passes of its own and scales their gradients by
them.
"""

from __future__ import annotations

import logging
import math
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING, Any, ClassVar, Self

import numpy as np

from zoray._core.codecs.base import Aggregation, GradientCodec, StepScale
from zoray._core.codecs.rounding import Rounding
from zoray._core.codecs.slopes import MeanSlopes, SlopeCodec, committed_gradient
from zoray._core.ledger.commits import HASH_SIZE, SLOPE_BLOCK, Commit, RoundedSlopes, float32, make_commit
from zoray._core.memory.optimizer_state import OptimizerState
from zoray._core.methods.probes import StepUpdate
from zoray._core.optimizers.base import GradientOptimizer
from zoray._core.records import Step, StepGradient
from zoray._core.schema import RunConfig
from zoray._core.schema.defaults import noise_factor
from zoray._core.schema.section import invalid
from zoray._core.update import exact
from zoray.errors import ConfigError, LedgerError, NumericsError

if TYPE_CHECKING:
    import torch

    from zoray._core.directions import Layout, ParamSpec
    from zoray._core.memory.base import WeightStore
    from zoray._core.update.reference import Shard


_LORA = {"r": 2, "lora_alpha": 16, "target_modules": "all-linear"}

_RATE_TIMES_WIDTH = 1.73
"""Default rate times hidden size. A step changes a layer's output in proportion to its number of inputs."""

_HIGHEST_DEFAULT_RATE = 4e-3

_WITH_A_HEAD = 0.3
"""Share of the rate that a classifier gets. At the full one, RoBERTa collapses to a single class."""

_STEPS_AT_FULL_RATE = 300
"""Number of steps beyond which the default rate falls with the fourth root of the run's length."""

_LARGEST_COMMIT = 2**28

_WORKING_COPIES = 7
"""Float32 values for each weight that a step holds at its peak, besides the moments."""

_SMALLEST_MOMENT = 1e-28
"""Floor of the moments. Denormal numbers are slow, and some processes flush them to zero."""

_SHARE_OF_BLOCK = 0.1
"""Floor of v, relative to its block. A tiny gradient that grows must not drown the rest of the block in noise."""

_SMALLEST_SIZE = 1e-9


@dataclass(frozen=True)
class SlopeOptimizer(GradientOptimizer[MeanSlopes]):
    """Base class of elementwise optimizers for adapters. A subclass names its `moments`, and writes `direction`.

    It runs on every replica, and gets a step's gradient after that was sent in a few bits a weight.

    Args:
        bits: Bits that are sent for each trained weight: 1, 2, 4 or 8. Default: 2.
        max_grad_norm: Limit of the norm of a step's gradient, or 0 for none. Default: 1.0.
        seed: Seed of the random rotation that comes before the rounding. Default: 0.

    Attributes:
        moments: Names of the tensors that it keeps between steps. They start as zeros. Default: none.
    """

    bits: int = 2
    max_grad_norm: float = 1.0
    seed: int = 0

    keys: ClassVar[tuple[str, ...]] = ("slope_bits", "max_grad_norm")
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
        """Return each weight's usual gradient size (above 0), to which rounding noise is relative. Default: None."""
        return None

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        return cls(config.slope_bits, config.max_grad_norm, config.seed)

    @classmethod
    def trainable(cls, given: Any) -> Any:
        """Return LoRA on all linear layers, as far as the run file says nothing else."""
        if given in (None, "lora"):
            return {"lora": dict(_LORA)}
        if isinstance(given, dict) and isinstance(given.get("lora"), dict):
            return given | {"lora": _LORA | given["lora"]}
        return given

    @classmethod
    def default_rate(cls, given: Mapping[str, Any], hidden_size: int | None = None) -> float | None:
        """Return the rate for the model's width and the run's length, to two digits."""
        if hidden_size is None:
            return None
        rate = min(_HIGHEST_DEFAULT_RATE, _RATE_TIMES_WIDTH / hidden_size)
        if getattr(given.get("task"), "architecture", None) == "classifier":
            rate *= _WITH_A_HEAD
        rate *= math.sqrt(noise_factor(given.get("max_steps"), _STEPS_AT_FULL_RATE))
        return float(f"{rate:.2g}")

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Refuse to train all weights."""
        if config.trainable == "full":
            what = f"optimizer {config.optimizer} sends a slope for each trained weight, so it is for adapters."
            raise invalid("trainable", what, "Leave trainable out for LoRA, or set optimizer to muon for all weights.")

    def describe(self, budget: int) -> str:
        return f"{type(self).__name__} on {self.bits}-bit slopes"

    def memory_bytes(self, weights: int) -> int:
        """Return the bytes of the moments, the gradient and a step's temporary tensors."""
        return 4 * (len(self.moments) + _WORKING_COPIES) * weights

    def make_codec(self, budget: int, aggregation: Aggregation, loss: StepScale) -> GradientCodec[MeanSlopes]:
        return SlopeCodec(loss=loss, aggregation=aggregation, bits=self.bits, seed=self.seed)

    def commit(self, step: Step, combined: StepGradient[MeanSlopes]) -> StepUpdate:
        """Commit the slopes, the learning rate, and the count of the optimizer's steps."""
        loss = combined.loss
        slopes = combined.values.slopes
        is_skipped = math.isnan(loss)
        rate = 0.0 if is_skipped else float32(step.learning_rate)
        if not math.isfinite(rate):
            what = f"the learning rate of step {step.number} is more than a float32 holds"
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

    def make_state(self, memory: WeightStore) -> OptimizerState:
        """Return moments of zero, on the device that computes. It is the `optimizer` of a `Replica`."""
        layout = memory.directions.layout
        size = Rounding(self.bits).total_bytes(layout.numel)
        if size > _LARGEST_COMMIT:
            what = f"{layout.numel:,} trained weights take {size:,} bytes a step, and the limit is {_LARGEST_COMMIT:,}."
            raise ConfigError(what, where="trainable", advice="Train fewer weights, or set optimizer to muon.")
        return Moments(self, layout, checked_device(self, str(next(iter(memory.parameters.values())).device)))


@dataclass(frozen=True)
class AdamW(SlopeOptimizer):
    """AdamW for adapters: the step of `torch.optim.AdamW`, on a gradient that is sent in a few bits a weight.

    Biases and norms have no weight decay. The learning rate and the weight decay are arguments of `train_steps`.

    Args:
        bits: Bits that are sent for each trained weight: 1, 2, 4 or 8. Default: 2.
        max_grad_norm: Limit of the norm of a step's gradient, or 0 for none. Default: 1.0.
        seed: Seed of the random rotation that comes before the rounding. Default: 0.
        beta1: Decay of the running mean of the gradient. Default: 0.9.
        beta2: Decay of the running mean of its square. Default: 0.999.
        epsilon: Term that is added to the denominator. Default: 1e-8.
    """

    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8

    keys = (*SlopeOptimizer.keys, "adam_beta1", "adam_beta2", "adam_epsilon")
    moments = ("first", "second")

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        optimizer = super().from_config(config)
        return replace(optimizer, beta1=config.adam_beta1, beta2=config.adam_beta2, epsilon=config.adam_epsilon)

    def direction(self, gradient: torch.Tensor, moments: dict[str, torch.Tensor], count: int) -> torch.Tensor:
        """Return m / (sqrt(v) + epsilon), with both moments corrected for their start at zero."""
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


class Moments(OptimizerState):
    """The moments of one process, as float32 matrices (blocks, 128), and the steps that they make.

    All trained weights form one such matrix, so a step takes a few kernels whatever their number. A parameter begins a
    new block, and its last one is filled with zeros: rounding noise spreads over a block, and the gradients of two
    parameters can differ by many orders of magnitude.
    """

    def __init__(self, rule: SlopeOptimizer, layout: Layout, device: str) -> None:
        self._rule = rule
        self._device = device
        self._specs = layout.specs
        self._counts = [math.ceil(spec.numel / SLOPE_BLOCK) for spec in layout.specs]
        firsts = accumulate(self._counts, initial=0)
        self._starts = {spec.name: first * SLOPE_BLOCK for spec, first in zip(layout.specs, firsts, strict=False)}
        self.moments = {name: self._zeros() for name in rule.moments}
        # As in transformers' Trainer, biases and norms have no weight decay.
        self._decays = self._mask(lambda spec: len(spec.shape) > 1)
        self._sizes = self._usual_sizes()
        self._in_16_bits = {
            name: self._mask(lambda spec: spec.dtype == name)  # noqa: B023 (called at once)
            for name in {spec.dtype for spec in layout.specs} - {"float32"}
        }

    @property
    def fingerprint(self) -> str:
        """Return a digest (hex) of what the optimizer computes on this machine."""
        return f"{trial_digest(self._rule, 'cpu'):016x}"

    def normalized(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return a flat gradient in blocks, divided by each weight's usual size."""
        import torch

        if len(gradient) == sum(self._counts) * SLOPE_BLOCK:
            return gradient.view(-1, SLOPE_BLOCK).to(self._device) / self._sizes
        blocks = self._zeros()
        views = [blocks.view(-1).narrow(0, self._starts[spec.name], spec.numel) for spec in self._specs]
        torch._foreach_copy_(views, torch.split(gradient, [spec.numel for spec in self._specs]))
        return blocks / self._sizes

    def check(self, commits: Sequence[Commit]) -> None:
        """Accept commits with gradients. Each is checked when it is applied."""

    def apply(self, commits: Sequence[Commit], memory: WeightStore) -> None:
        self.update(commits, list(memory.shards()))

    def update(self, commits: Sequence[Commit], shards: Sequence[Shard]) -> None:
        """Make the steps of consecutive commits on some parts of the weights.

        Raises:
            LedgerError: A commit is of another optimizer or model.
        """
        import torch

        weights = self._zeros()
        flat = weights.view(-1)
        views = [flat.narrow(0, self._starts[shard.spec.name] + shard.start, shard.values.numel()) for shard in shards]
        stored = [shard.values for shard in shards]
        torch._foreach_copy_(views, stored)
        for commit in commits:
            if commit.applied:
                self._step(weights, commit)
        torch._foreach_copy_(stored, views)

    def load(self, moments: Mapping[str, torch.Tensor]) -> None:
        super().load(moments)
        self._sizes = self._usual_sizes()

    def gradient(self, commit: Commit) -> torch.Tensor:
        """Return the gradient in the next commit, (blocks, 128)."""
        slopes = commit.slopes
        if slopes is None or slopes.bits != self._rule.bits or len(slopes.scales) != len(self._decays):
            raise LedgerError(f"the commit of step {commit.step} belongs to another optimizer or another adapter")
        return committed_gradient(slopes, self._rule.seed, commit.step, self._decays.device).mul_(self._sizes)

    def _step(self, weights: torch.Tensor, commit: Commit) -> None:
        import torch

        from zoray._core.update.rounding import rounding_key, stochastic_round

        rule = self._rule
        gradient = self.gradient(commit)
        if commit.pace is not None:
            # A step's squared norm falls by its gain. Moments and clipping stay right only if the size is kept.
            gradient *= float32(math.sqrt(commit.pace.gain))
        if rule.max_grad_norm:
            gradient *= min(1.0, rule.max_grad_norm / (exact.norm(gradient) + 1e-6))
        direction = rule.direction(gradient, self.moments, int(commit.method_state[0]))
        self._sizes = self._usual_sizes()
        if commit.decay != 1:
            weights *= torch.where(self._decays, commit.decay, 1.0)
        weights -= direction * commit.eta
        for dtype, mask in self._in_16_bits.items():
            rounded = stochastic_round(weights, getattr(torch, dtype), rounding_key(rule.seed, commit.step, ""), 0)
            torch.where(mask, rounded.float(), weights, out=weights)

    def _usual_sizes(self) -> torch.Tensor | float:
        sizes = self._rule.usual_size(self.moments)
        # The constant brings usual gradients to the middle of the range of the scales.
        return 2.0**-24 if sizes is None else sizes

    def _zeros(self) -> torch.Tensor:
        import torch

        return torch.zeros(sum(self._counts), SLOPE_BLOCK, device=self._device)

    def _mask(self, chosen: Callable[[ParamSpec], bool]) -> torch.Tensor:
        """Return which blocks belong to the chosen parameters, shape (blocks, 1)."""
        import torch

        flags = torch.tensor([chosen(spec) for spec in self._specs])
        return flags.repeat_interleave(torch.tensor(self._counts))[:, None].to(self._device)


@lru_cache
def checked_device(rule: SlopeOptimizer, device: str) -> str:
    """Return the device if the optimizer gives the CPU's bits there. Otherwise warn, and return the CPU."""
    if device == "cpu" or trial_digest(rule, device) == trial_digest(rule, "cpu"):
        return device
    text = "the optimizer runs on the CPU, which is slower: on %s it gives other bits"
    logging.getLogger(__name__).warning(text, device)
    return "cpu"


@lru_cache
def trial_digest(rule: SlopeOptimizer, device: str) -> int:
    """Return a digest of weights and moments after a few steps on made-up slopes, in every dtype.

    Ledgers record it, so the trial must never change.
    """
    import torch

    from zoray._core.directions import make_layout
    from zoray._core.update.digest import moments_digest
    from zoray._core.update.reference import Shard

    dtypes = (torch.float32, torch.bfloat16, torch.float16)
    weights = {str(dtype): torch.full((32, SLOPE_BLOCK), 0.01, dtype=dtype, device=device) for dtype in dtypes}
    layout = make_layout(weights)
    shards = [Shard(spec, weights[spec.name].view(-1)) for spec in layout.specs]
    state = Moments(rule, layout, device)
    blocks = layout.numel // SLOPE_BLOCK
    for step in range(4):
        random = np.random.Philox(key=step).random_raw(Rounding(rule.bits).total_bytes(layout.numel)).astype(np.uint8)
        slopes = RoundedSlopes(rule.bits, (random[:blocks] % 160).tobytes(), random[blocks:].tobytes())
        commit = make_commit(step, float32(1e-3), float32(0.999), 1.0, (), bytes(HASH_SIZE), [step + 1], slopes=slopes)
        state.update([commit], shards)
    return moments_digest(state.moments | weights) % 2**64
