"""The records that the stages of a step pass to each other, in the order in which a step makes them.

A *pass* is a micro-batch. A *slope* is a projected gradient: the derivative of the loss along a seeded direction. A
*target* is one term of a loss, such as a labeled token. The records of the samples stage depend on the loss, and are in
`zoray.step.rollouts`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import compress
from typing import TYPE_CHECKING, NamedTuple, Protocol

from zoray.ledger.commits import HASH_SIZE, Pace, float32
from zoray.spsa.methods.base import State, mean, mean_square
from zoray.spsa.methods.probes import ProbeResult, quantize
from zoray.step.pacing.pace import Stride

if TYPE_CHECKING:
    import torch

    from zoray.model.forward.batch import Batch


NO_SLOPE = -128
"""The int8 value that marks a slope as not finite. Finite slopes use -127 to 127."""


class Kind(IntEnum):
    """What a replica is asked to do; the value is the one on the wire."""

    PASS = 0
    EVAL = 1
    SNAPSHOT = 2
    DIGEST = 3


class Work(NamedTuple):
    """One pass, as the plan gives it to a replica.

    Attributes:
        part: Number of the pass in its step.
        members: With SPSA, the numbers of its directions. With backprop, its examples' positions in the step's batch.
        batches: One batch for each direction, or the single one of a backward pass.
    """

    step: int
    part: int
    members: range
    batches: Sequence[Batch]


class Gradient(NamedTuple):
    """The result of a backward pass, before it is quantized.

    Attributes:
        values: Gradient of the summed loss for all trained parameters, flat and float32. With Muon, it holds only a
            sketch (a low-rank projection) of each parameter's gradient.
        loss: The mean loss that the logs show (`PassLoss.reported`).
        targets, is_zero, spread: As in `PassLoss`.
    """

    values: torch.Tensor
    loss: float | torch.Tensor
    targets: int | torch.Tensor
    is_zero: bool = False
    spread: float = math.nan

    def plus(self, other: Gradient) -> Gradient:
        """Return the sum of the gradients of two parts of a batch. It overwrites `self.values`."""
        values = self.values.add_(other.values)
        parts = [(float(part.loss), int(part.targets), part.spread) for part in (self, other)]
        if not all(count for _, count, _ in parts):
            return (self if self.targets else other)._replace(values=values)
        targets = sum(count for _, count, _ in parts)
        loss = sum(count * own for own, count, _ in parts) / targets
        squares = sum(count * (spread**2 + (own - loss) ** 2) for own, count, spread in parts)
        return Gradient(values, loss, targets, self.is_zero and other.is_zero, math.sqrt(squares / targets))


@dataclass(frozen=True, slots=True)
class EncodedGradient:
    """A `Gradient` that its codec has quantized to bytes: AdamW's whole gradient, or Muon's sketches.

    Attributes:
        targets: Number of terms in the summed loss. It is 0 if the loss or the gradient is not finite.
        scales: Scale of each block of values.
        slopes: The quantized values. They and `scales` are empty if the gradient is zero or not finite.
    """

    targets: int
    scales: bytes = field(repr=False)
    slopes: bytes = field(repr=False)

    @property
    def sizes(self) -> tuple[int, int]:
        """Return the lengths of `scales` and of `slopes`, in bytes."""
        return len(self.scales), len(self.slopes)

    @property
    def has_slopes(self) -> bool:
        return self.sizes[1] > 0


class Held(NamedTuple):
    """A reference to an encoded gradient that stays on another machine, cut into slices.

    Attributes:
        borders: The block numbers at which the gradient is cut.
        place: The transport's handle for the slices, such as references into Ray's object store.
    """

    borders: tuple[int, ...]
    place: object


@dataclass(frozen=True, eq=False)
class SplitSketches(EncodedGradient):
    """The coordinator's placeholder for an encoded gradient whose bytes it never fetches (`codecs.slices`).

    Only the *reducers* read these bytes: processes that each add one slice of all passes, as in a reduce-scatter. So
    the attributes `scales` and `slopes` are not set.

    Attributes:
        held_sizes: The lengths that `scales` and `slopes` would have.
        square: Squared norm of the whole gradient, for the estimate of the gradient's noise (`codecs.signal`).
        sample: A few blocks of the gradient, for the same estimate.
        held: Where the bytes are.
    """

    scales: bytes = field(init=False, repr=False)
    slopes: bytes = field(init=False, repr=False)
    held_sizes: tuple[int, int]
    square: float
    sample: EncodedGradient
    held: Held

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        return id(self)

    @property
    def sizes(self) -> tuple[int, int]:
        return self.held_sizes


class PassesLost(Exception):
    """Some encoded gradients cannot be read: they were `lost` when their replica died, or are `malformed`."""

    def __init__(self, lost: Sequence[EncodedGradient], malformed: Sequence[EncodedGradient] = ()) -> None:
        super().__init__(f"{len(lost)} passes are lost, and {len(malformed)} malformed")
        self.lost = lost
        self.malformed = malformed


class Decoder(Protocol):
    """Compares the `EncodedGradient`s of one codec."""

    def distance(self, one: EncodedGradient, other: EncodedGradient) -> float:
        """Return |one - other| / max(|one|, |other|), with the Euclidean norm."""

    def rounded_error(self, error: float) -> float:
        """Return the expected `distance` after quantization of two gradients that were `error` apart before it."""


@dataclass(frozen=True, slots=True)
class PassResult:
    """The message that a replica sends for a pass. Numbers that were not measured are NaN or None.

    Attributes:
        slopes: With SPSA, one int8 for each direction: the slope divided by `scale`, or `NO_SLOPE`.
        loss: Mean of the finite losses.
        noise: RMS of the directions' `ProbeResult.noise`: how much a slope varies with the choice of examples.
        curvature: Second derivative of the loss along the pass's first direction.
        apply_seconds: Time that the replica spent on applying commits before the pass.
        probe_seconds: Time of the pass itself.
        sketches: With backprop, the quantized gradient.
        statistics: Sums over a reward task's completions, for the logs (`CompletionSums`). The commit ignores them.
        gradient_rms: RMS of the gradient before it was quantized.
        spread: Standard deviation of the values whose mean is `loss`, such as rewards.
        epsilon: Privacy budget that has been spent so far, including this pass.
        is_split: Whether a batch did not fit into memory, and was split. That changes the rounding.
    """

    slopes: tuple[int, ...]
    scale: float
    loss: float
    noise: float = math.nan
    curvature: float = math.nan
    apply_seconds: float = 0.0
    probe_seconds: float = 0.0
    sketches: EncodedGradient | None = None
    statistics: tuple[float, ...] = ()
    gradient_rms: float | None = None
    spread: float | None = None
    epsilon: float | None = None
    is_split: bool = False

    @staticmethod
    def of(results: Sequence[ProbeResult], apply_seconds: float = 0.0, probe_seconds: float = 0.0) -> PassResult:
        """Quantize the probes of an SPSA pass into its message."""
        is_finite = [math.isfinite(probe.slope) and math.isfinite(probe.loss) for probe in results]
        finite = list(compress(results, is_finite))
        factors, scale = quantize([probe.slope for probe in finite])
        remaining = iter(factors)
        slopes = tuple(next(remaining) if has_slope else NO_SLOPE for has_slope in is_finite)
        loss = float32(mean([probe.loss for probe in finite])) if finite else math.nan
        noises = [probe.noise for probe in finite if probe.noise is not None and math.isfinite(probe.noise)]
        noise = float32(math.sqrt(mean_square(noises))) if noises and len(noises) == len(finite) else math.nan
        curvature = math.nan if results[0].curvature is None else results[0].curvature
        return PassResult(slopes, float32(scale), loss, noise, curvature, apply_seconds, probe_seconds)

    def probes(self, step: int, first: int) -> list[ProbeResult]:
        """Dequantize an SPSA message into one probe for each direction. `first` is the number of its first one."""
        slopes = [math.nan if factor == NO_SLOPE else float32(factor * self.scale) for factor in self.slopes]
        return [
            ProbeResult(step, first + k, slope, self.loss, self.noise, self.curvature) for k, slope in enumerate(slopes)
        ]


NOT_FINITE = PassResult((), 0.0, math.nan, sketches=EncodedGradient(0, b"", b""))
"""The message of a backward pass whose loss or gradient is not finite."""

AWAITED = PassResult((), 0.0, math.nan)
"""The placeholder for a pass whose message has not arrived yet."""


@dataclass(frozen=True, slots=True)
class StepGradient[Values]:
    """The backward passes of a step, combined by their codec.

    Attributes:
        loss: Mean loss, a float32 value. It is NaN if the step must be skipped.
        outliers: Number of passes whose gradient lies far from the trimmed mean or median.
        share_left_out: Fraction of the passes whose loss or gradient was not finite.
        signal_share: signal / (signal + noise) in the squared norm of a pass's gradient, or NaN if it was not measured.
    """

    values: Values
    loss: float
    outliers: int = 0
    share_left_out: float = 0.0
    signal_share: float = math.nan


class Step(NamedTuple):
    """What an optimizer needs for a commit, besides the gradient.

    Attributes:
        previous: Hash of the previous commit.
        state: The `method_state` of the previous commit.
        stride: The step's batch size, and the run's progress before it.
        gain: Number of steps at the run's initial batch size that this step is worth (AdaScale). `scaled` sets it.
        pace: The `Pace` to store in the commit, or None while the batch size has not changed. `scaled` sets it too.
            If an optimizer leaves it out, `Committer` adds it, and must hash the commit a second time.
    """

    number: int
    learning_rate: float
    weight_decay: float = 0.0
    previous: bytes = bytes(HASH_SIZE)
    state: State = ()
    stride: Stride = Stride()
    gain: float = 1.0
    pace: Pace | None = None

    def scaled(self, pace: Pace, rate_factor: float) -> Step:
        """Return the step adjusted to its batch size.

        The learning rate is multiplied by `rate_factor`. A step that is worth n steps at the initial batch size decays
        the weights about as much as these n steps would.
        """
        # (1 - x)^n is about (1 - x) / (1 + (n - 1) x), which stays positive and needs no function of the C library.
        decay = self.weight_decay * pace.worth / (1 + (pace.worth - 1) * self.learning_rate * self.weight_decay)
        rate = self.learning_rate * rate_factor
        return self._replace(
            learning_rate=rate, weight_decay=decay / rate_factor, gain=pace.gain, pace=self.stride.recorded(pace)
        )

    def decay(self, loss: float) -> float:
        """Return the factor of weight decay, 1 - learning_rate * weight_decay, or 1 if the loss is NaN."""
        return 1.0 if math.isnan(loss) else float32(1.0 - self.learning_rate * self.weight_decay)
