"""`optimizer: adamw`: the step of `torch.optim.AdamW` (Loshchilov and Hutter 2019), with the same bits everywhere.

A commit holds the step's gradient, as `SlopeCodec` has quantized it. Every replica decodes it, clips its norm, and runs
the optimizer. So the moments are a function of the ledger alone. Nothing local is kept, such as error feedback.

Before a gradient is quantized, each entry is divided by its *usual size*: a per-weight gradient scale, about sqrt(v).
Decoding multiplies by the same scale. Every process of a sharded replica keeps all moments, because each runs passes of
its own and needs all scales. With a delay of d, the gradient of step t uses the scales from the start of step t - d:
a replica may not have the later commits when it runs the pass.
"""

from __future__ import annotations

import logging
import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self

import numpy as np

from zoray.errors import ConfigError, LedgerError, NumericsError
from zoray.ledger.commits import HASH_SIZE, SLOPE_BLOCK, Commit, RoundedSlopes, float32, make_commit
from zoray.schema import RunConfig
from zoray.schema.conflicts import check_conflicts
from zoray.schema.defaults import noise_factor
from zoray.schema.features import ADAMW
from zoray.shards.optimizer_state import OptimizerState
from zoray.spsa.methods.base import total
from zoray.spsa.methods.probes import StepUpdate
from zoray.spsa.update import exact
from zoray.step.codecs.base import Aggregation, GradientCodec, StepScale
from zoray.step.codecs.rounding import Rounding
from zoray.step.codecs.slopes import MeanSlopes, SlopeCodec, committed_gradient
from zoray.step.optimizers.base import GradientOptimizer
from zoray.step.records import Step, StepGradient

if TYPE_CHECKING:
    import torch

    from zoray.shards.base import WeightStore
    from zoray.spsa.directions import Layout, ParamSpec
    from zoray.spsa.update.reference import Shard


_LORA = {"r": 2, "lora_alpha": 16, "target_modules": "all-linear"}

_RATE_TIMES_WIDTH = 1.73
"""Default learning rate times hidden size. A step changes a layer's output in proportion to its number of inputs."""

_HIGHEST_DEFAULT_RATE = 4e-3

_WITH_A_HEAD = 0.3
"""Multiplier of the default learning rate for a classifier. At the full rate, RoBERTa collapses to a single class."""

_AFTER_A_PROBE = 0.5
"""That multiplier if the head starts from a linear probe, with a warmup."""

_WARMUP_SHARE = 0.2
_LONGEST_WARMUP = 20
"""That warmup. Adam's first steps move every weight by the whole rate, and a probe's logits magnify that."""

_STEPS_AT_FULL_RATE = 300
"""Number of steps beyond which the default rate falls with the fourth root of the run's length."""

_LARGEST_COMMIT = 2**28

BYTES_PER_WEIGHT = 14
"""Memory of AdamW for each trained weight: two moments and a gradient in float32, and a few messages."""

_WORKING_BYTES = 36
"""Bytes of a step's temporary tensors, for each weight of a chunk."""

_CPU_CHUNK = 1 << 18
"""Number of weights that a step updates at a time on a CPU, few enough to stay in its cache."""

_GPU_CHUNK = 1 << 23
"""The same on a GPU, where the kernels of smaller chunks would take less time than their launches."""

_KEPT_SIZES = 1 << 23
"""Number of trained weights up to which their gradient scales are cached for all passes of a step, at 4 bytes each."""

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

    @classmethod
    def trainable(cls, given: Any) -> Any:
        """Return the run file's `trainable` with defaults filled in: LoRA of rank 2 on all linear layers."""
        if given in (None, "lora"):
            return {"lora": dict(_LORA)}
        if isinstance(given, dict) and isinstance(given.get("lora"), dict):
            return given | {"lora": _LORA | given["lora"]}
        return given

    @classmethod
    def default_rate(cls, given: Mapping[str, Any], hidden_size: int | None = None) -> float | None:
        """Return the default learning rate for the model's width and the run's length, to two significant digits."""
        if hidden_size is None:
            return None
        rate = min(_HIGHEST_DEFAULT_RATE, _RATE_TIMES_WIDTH / hidden_size)
        if getattr(given.get("task"), "architecture", None) == "classifier":
            rate *= _WITH_A_HEAD
        rate *= math.sqrt(noise_factor(given.get("max_steps"), _STEPS_AT_FULL_RATE))
        return float(f"{rate:.2g}")

    @classmethod
    def defaults_after_probe(cls, config: RunConfig) -> dict[str, Any]:
        """Return a higher rate with a warmup, unless the rate is constant, or the run has a warmup of its own."""
        warmup = default_warmup(config)
        if not warmup:
            return {}
        rate = config.peak_rate * _AFTER_A_PROBE / _WITH_A_HEAD
        return {"learning_rate": float(f"{rate:.2g}"), "warmup_steps": warmup}

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Refuse to train all weights."""
        check_conflicts(config, ADAMW)

    def describe(self, budget: int) -> str:
        return f"{type(self).__name__} on {self.bits}-bit slopes"

    def memory_bytes(self, weights: int) -> int:
        """Return the bytes of the moments, the gradient and a step's temporary tensors."""
        at_once = min(weights, _CPU_CHUNK) if _steps_in_chunks(self) else weights
        per_weight = BYTES_PER_WEIGHT + 4 * (len(self.moments) - len(AdamW.moments))
        return per_weight * weights + _WORKING_BYTES * at_once + (4 * weights if weights <= _KEPT_SIZES else 0)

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
        return Moments(self, layout, checked_device(self, str(next(iter(memory.parameters.values())).device)))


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

    keys = (*SlopeOptimizer.keys, "adam_beta1", "adam_beta2", "adam_epsilon")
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


def default_warmup(config: RunConfig) -> int:
    """Return the warmup of a run that starts from trained weights: 0 if its rate is constant, or it names its own."""
    has_warmup = not config.model_fields_set.isdisjoint(("warmup_steps", "warmup_ratio"))
    if has_warmup or config.lr_scheduler_type.startswith("constant"):
        return 0
    return min(_LONGEST_WARMUP, int(_WARMUP_SHARE * config.max_steps))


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


class _Window(NamedTuple):
    """One chunk of the trained weights, and how to copy it between the parameters and a contiguous buffer.

    Attributes:
        chunk: The chunk's range of blocks.
        blocks: The buffer, (blocks, 128). All chunks share its memory.
        views: Flat views of the buffer, one for each entry of `parts`.
        parts: The pieces of parameters, or of their gradients, that lie in this chunk.
    """

    chunk: slice
    blocks: torch.Tensor
    views: list[torch.Tensor]
    parts: list[torch.Tensor]


class Moments(OptimizerState):
    """The state of a `SlopeOptimizer` in one process. It holds the moments, and applies commits to the weights.

    Each moment is one float32 matrix (blocks, 128) for all trained weights, so a step takes a few kernels however many
    parameters there are. Each parameter starts a new block, and its last block is padded with zeros. Parameters share
    no block, because quantization noise spreads over a block, and their gradients can differ by orders of magnitude.

    A step processes one *chunk* of blocks at a time, which bounds its temporary tensors and changes no bit.
    """

    def __init__(self, rule: SlopeOptimizer, layout: Layout, device: str) -> None:
        self._rule = rule
        self._device = device
        self._specs = layout.specs
        self._counts = [math.ceil(spec.numel / SLOPE_BLOCK) for spec in layout.specs]
        firsts = accumulate(self._counts, initial=0)
        self._starts = {spec.name: first * SLOPE_BLOCK for spec, first in zip(layout.specs, firsts, strict=False)}
        blocks = sum(self._counts)
        size = (_CPU_CHUNK if device == "cpu" else _GPU_CHUNK) // SLOPE_BLOCK if _steps_in_chunks(rule) else blocks
        self._chunks = [slice(first, min(first + size, blocks)) for first in range(0, blocks, size)]
        self.moments = {name: self._zeros(blocks) for name in rule.moments}
        # As in transformers' Trainer, biases and norms have no weight decay.
        self._decays = self._mask(lambda spec: len(spec.shape) > 1)
        self._sizes: dict[int, torch.Tensor | float] = {}
        self._earlier_sizes: list[torch.Tensor] = []  # with a delay; the latest first
        self._in_16_bits = {
            name: self._mask(lambda spec: spec.dtype == name)  # noqa: B023 (called at once)
            for name in {spec.dtype for spec in layout.specs} - {"float32"}
        }

    @property
    def fingerprint(self) -> str:
        """Return a digest (hex) of a few trial steps on this machine's CPU. It changes if the arithmetic does."""
        return f"{trial_digest(self._rule, 'cpu'):016x}"

    def set_delay(self, delay: int) -> float:
        self._earlier_sizes = [self._write_sizes(self._zeros(len(self._decays))) for _ in range(delay)]
        # One step further than the delay, as Nesterov's momentum looks: that damps the swings from old gradients.
        return self._rule.repeated_share(delay + 1)

    @property
    def earlier(self) -> dict[str, torch.Tensor]:
        return {f"usual size@-{back}": sizes for back, sizes in enumerate(self._earlier_sizes, 1)}

    def normalized(self, gradient: torch.Tensor) -> torch.Tensor:
        import torch

        return torch.cat(list(self.normalized_chunks(gradient)))

    def normalized_chunks(self, gradient: torch.Tensor) -> Iterator[torch.Tensor]:
        """Yield a flat gradient in chunks of shape (blocks, 128), with each entry divided by its gradient scale."""
        import torch

        if len(gradient) == len(self._decays) * SLOPE_BLOCK:
            for chunk in self._chunks:
                yield gradient.view(-1, SLOPE_BLOCK)[chunk].to(self._device) / self._units(chunk, self.steps_back)
            return
        parts = torch.split(gradient, [spec.numel for spec in self._specs])
        buffer = self._zeros(self._chunks[0].stop)
        for window in self._windows(buffer, zip(self._starts.values(), parts, strict=True)):
            buffer.zero_()
            torch._foreach_copy_(window.views, window.parts)
            yield window.blocks / self._units(window.chunk, self.steps_back)

    def check(self, commits: Sequence[Commit]) -> None:
        """Do nothing: `gradient` checks each commit when it is applied."""

    def apply(self, commits: Sequence[Commit], memory: WeightStore) -> None:
        self.update(commits, list(memory.shards()))

    def update(self, commits: Sequence[Commit], shards: Sequence[Shard]) -> None:
        """Apply consecutive commits: update all moments, and the weights in these shards.

        Raises:
            LedgerError: A commit is of another optimizer or model.
        """
        places = ((self._starts[shard.spec.name] + shard.start, shard.values) for shard in shards)
        windows = self._windows(self._zeros(self._chunks[0].stop), places)
        for commit in commits:
            if commit.applied:
                self._step(windows, commit)
            else:
                self._keep_sizes()

    def load(self, moments: Mapping[str, torch.Tensor]) -> None:
        super().load(moments)
        self._sizes.clear()

    def gradient(self, commit: Commit) -> torch.Tensor:
        """Decode the gradient of a commit, (blocks, 128). It must be the next commit, because the scales change."""
        import torch

        slopes = commit.slopes
        if slopes is None or slopes.bits != self._rule.bits or len(slopes.scales) != len(self._decays):
            raise LedgerError(f"the commit of step {commit.step} belongs to another optimizer or another adapter")
        gradient = torch.empty(len(self._decays), SLOPE_BLOCK, device=self._device)
        parts = committed_gradient(slopes, self._rule.seed, commit.step, gradient.device, self._chunks)
        for chunk, part in zip(self._chunks, parts, strict=True):
            torch.mul(part, self._units(chunk, len(self._earlier_sizes)), out=gradient[chunk])
        return gradient

    def _step(self, windows: Sequence[_Window], commit: Commit) -> None:
        import torch

        from zoray.spsa.update.rounding import rounding_key, stochastic_round

        rule = self._rule
        gradient = self.gradient(commit)
        if commit.pace is not None:
            # A larger batch divides the gradient's squared norm by `gain`. Undo that, so that the moments and the
            # clipping threshold still fit the gradient.
            gradient *= float32(math.sqrt(commit.pace.gain))
        if rule.max_grad_norm:
            gradient *= min(1.0, rule.max_grad_norm / (exact.norm(gradient) + 1e-6))
        self._keep_sizes()
        self._sizes.clear()
        key = rounding_key(rule.seed, commit.step, "")
        for chunk, weights, views, parts in windows:
            direction = self._direction(chunk, gradient[chunk], int(commit.method_state[0]))
            if not parts:  # other processes hold these weights
                continue
            torch._foreach_copy_(views, parts)
            if commit.decay != 1:
                weights.mul_(torch.where(self._decays[chunk], commit.decay, 1.0))
            weights.sub_(direction * commit.eta)
            for dtype, mask in self._in_16_bits.items():
                rounded = stochastic_round(weights, getattr(torch, dtype), key, chunk.start * SLOPE_BLOCK)
                torch.where(mask[chunk], rounded.float(), weights, out=weights)
            torch._foreach_copy_(parts, views)

    def _direction(self, chunk: slice, gradient: torch.Tensor, count: int) -> torch.Tensor:
        """Update the moments of a chunk, and return its direction.

        The optimizer may assign new tensors to its dict of moments, so these are copied back.
        """
        if len(self._chunks) == 1:
            return self._rule.direction(gradient, self.moments, count)
        moments = self._moments_of(chunk)
        direction = self._rule.direction(gradient, moments, count)
        for name, values in moments.items():
            self.moments[name][chunk] = values
        return direction

    def _moments_of(self, chunk: slice) -> dict[str, torch.Tensor]:
        return self.moments if len(self._chunks) == 1 else {name: whole[chunk] for name, whole in self.moments.items()}

    def _units(self, chunk: slice, back: int) -> torch.Tensor | float:
        """Return a chunk's gradient scales as they were `back` commits ago."""
        return self._earlier_sizes[back - 1][chunk] if back else self._usual_sizes(chunk)

    def _keep_sizes(self) -> None:
        """With a delay, store this step's per-weight gradient scales, and drop the oldest."""
        if self._earlier_sizes:
            self._earlier_sizes.insert(0, self._write_sizes(self._earlier_sizes.pop()))

    def _write_sizes(self, blocks: torch.Tensor) -> torch.Tensor:
        for chunk in self._chunks:
            blocks[chunk] = self._usual_sizes(chunk)
        return blocks

    def _usual_sizes(self, chunk: slice) -> torch.Tensor | float:
        if chunk.start in self._sizes:
            return self._sizes[chunk.start]
        given = self._rule.usual_size(self._moments_of(chunk))
        # Dividing by 2^-24 puts typical gradients in the middle of the range that a block's scale byte covers.
        sizes = 2.0**-24 if given is None else given
        if len(self._chunks) == 1 or len(self._decays) * SLOPE_BLOCK <= _KEPT_SIZES:
            self._sizes[chunk.start] = sizes
        return sizes

    def _windows(self, buffer: torch.Tensor, places: Iterable[tuple[int, torch.Tensor]]) -> list[_Window]:
        """Return a `_Window` for each chunk.

        Args:
            buffer: The memory that all chunks share, (blocks, 128). It must not be a view.
            places: Flat tensors, each with the index of its first element among all padded weights.
        """
        size = buffer.numel()
        windows = [_Window(chunk, buffer[: chunk.stop - chunk.start], [], []) for chunk in self._chunks]
        for start, values in places:
            done = 0
            length = values.numel()
            while done < length:
                index, offset = divmod(start + done, size)
                count = min(length - done, size - offset)
                windows[index].views.append(buffer.as_strided((count,), (1,), offset))  # `narrow` takes twice as long
                windows[index].parts.append(values if count == length else values.narrow(0, done, count))
                done += count
        return windows

    def _zeros(self, blocks: int) -> torch.Tensor:
        import torch

        return torch.zeros(blocks, SLOPE_BLOCK, device=self._device)

    def _mask(self, chosen: Callable[[ParamSpec], bool]) -> torch.Tensor:
        """Return which blocks belong to the chosen parameters, shape (blocks, 1)."""
        import torch

        flags = torch.tensor([chosen(spec) for spec in self._specs])
        return flags.repeat_interleave(torch.tensor(self._counts))[:, None].to(self._device)


@lru_cache
def checked_device(rule: SlopeOptimizer, device: str) -> str:
    """Return `device` if the optimizer gives the same bits there as on the CPU. Otherwise warn, and return "cpu"."""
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

    from zoray.spsa.directions import make_layout
    from zoray.spsa.update.digest import moments_digest
    from zoray.spsa.update.reference import Shard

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
