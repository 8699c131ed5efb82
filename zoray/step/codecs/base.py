"""The interface of a codec, and the base class of the codecs for backprop.

A *codec* is stage 4 of a step. On a replica, it quantizes the result of a pass (micro-batch) into a *message*. On the
coordinator, it combines the messages of all passes for the optimizer.

Gradients are combined by their mean, weighted by each pass's *targets* (the terms of its loss, such as tokens), or by a
*robust mean*: the coordinate-wise trimmed mean or median of Yin et al. 2018. All results have the same bits on any
machine and with any number of threads.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, Self

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import Ranks, float32
from zoray.ledger.header import Prepared, recorded_ranks
from zoray.spsa.methods.base import total
from zoray.step.codecs.signal import DataSet, Squares, share_of_signal
from zoray.step.records import NOT_FINITE, Decoder, EncodedGradient, Gradient, PassResult, StepGradient

if TYPE_CHECKING:
    import torch

    from zoray.model.replica import Replica
    from zoray.spsa.directions import Layout


Aggregation = Literal["mean", "trimmed_mean", "median"]

_TRIMMED_SHARE = 0.25
"""Fraction of the passes that the trimmed mean leaves out at each end; at least one pass."""

_OUTLIER_FACTOR = 5.0
"""A pass is an outlier if its distance from the robust mean exceeds the median distance by this factor."""

_WHOLE = 1 << 24
"""The shares of data sets are rounded to multiples of 1 / _WHOLE, so that the weights of passes are integers."""


class Codec[Measured, Combined](ABC):
    """Encodes an estimator's results as messages, and combines a step's messages into the optimizer's input."""

    def prepare(self, replica: Replica, unreached: Collection[str]) -> Prepared:
        """Choose the shape in which each parameter's gradient is sent, and return it for the ledger's header.

        Args:
            unreached: Names of the trained parameters that a backward pass does not reach.

        Raises:
            ConfigError: The trained parameters do not fit into a commit.
        """
        return {}

    def check_layout(self, layout: Layout) -> None:
        """Raise the `ConfigError` of `prepare` from the parameters' shapes alone, without a replica."""

    def for_ledger(self, header: Prepared) -> Self:
        """Return a copy of the codec with the shapes that the ledger's header recorded when the run began."""
        return self

    @abstractmethod
    def encode(self, replica: Replica, step: int, measured: Measured) -> PassResult:
        """Quantize the result of a pass into its message. It runs on the replica."""

    @abstractmethod
    def defect(self, result: PassResult, members: range) -> str | None:
        """Return a text that says what is malformed in a pass's message, or None. `combine` relies on this check.

        Args:
            members: The numbers of the pass's directions or examples.
        """

    @abstractmethod
    def combine(self, step: int, results: Sequence[PassResult], shares: Sequence[float] = ()) -> Combined:
        """Combine the messages of a step. It runs on the coordinator.

        Args:
            results: Messages in the order of their passes.
            shares: Weight of each data set, in a run with several sites; they add up to 1. `results` then has all
                passes of the first data set, then all passes of the second, and so on.
        """

    @property
    def adds_early(self) -> bool:
        """Return whether `add_early` does anything."""
        return False

    def add_early(self, results: Sequence[PassResult], shares: Sequence[float] = ()) -> None:
        """Start summing the messages that have arrived, so that `combine` has less to do. It must change no result.

        Passes that have not arrived are `AWAITED`. The coordinator calls it as passes arrive, in the thread that calls
        `combine`. It skips calls while that thread is busy, and a later call may lack messages of an earlier one.
        """

    def summed_by(self, reducers: Callable[[Any], Any]) -> Self:
        """Return a copy of the codec that sums in several processes, or this codec if its sum cannot be split.

        Args:
            reducers: Function from the codec's `Columns` to the `Reducers` that each add one slice of all passes.
        """
        return self

    def signal_share(self, combined: Combined) -> float:
        """Return signal / (signal + noise) in the squared norm of a pass's gradient, or NaN if it is unknown.

        It gives the gradient noise scale, and so the gain of a larger batch (`pacing.pace`).
        """
        return math.nan

    @abstractmethod
    def commit_bytes(self, weights: int) -> int:
        """Return the approximate size of a commit, for a number of trained weights."""

    @property
    def decoder(self) -> Decoder | None:
        """Return the decoder with which two messages' gradients can be compared. SPSA has none."""
        return None


@dataclass(frozen=True)
class WrappingCodec[Measured, Combined, Inner: Codec[Any, Any]](Codec[Measured, Combined]):
    """Base class of codecs that wrap another, `inner`, and add to its messages. `inner` chooses the shapes."""

    inner: Inner

    def prepare(self, replica: Replica, unreached: Collection[str]) -> Prepared:
        return self.inner.prepare(replica, unreached)

    def for_ledger(self, header: Prepared) -> Self:
        return replace(self, inner=self.inner.for_ledger(header))

    def commit_bytes(self, weights: int) -> int:
        return self.inner.commit_bytes(weights)

    @property
    def decoder(self) -> Decoder | None:
        return self.inner.decoder


class Shapes(NamedTuple):
    """The shape in which each trained parameter's gradient is sent. The ledger's header records it.

    Attributes:
        ranks: For each parameter, the rows and columns of its sketch, a low-rank projection of its gradient. If they
            equal the parameter's own rows and columns, the whole gradient is sent.
        units: For each parameter, a multiplier of the learning rate.
    """

    ranks: Sequence[Ranks]
    units: Sequence[float]


class Weighted(NamedTuple):
    """A pass's message with the integer weight of its data set. Each of its targets counts `weight` times."""

    result: PassResult
    sketches: EncodedGradient
    weight: int = 1

    @property
    def targets(self) -> int:
        return self.sketches.targets * self.weight


class StepScale(Protocol):
    """The two methods of `Loss` that a codec calls."""

    def step_scale(self, passes: Sequence[PassResult], targets: Sequence[int], mean: float) -> float:
        """Return a factor for a step's gradient."""

    def defect(self, result: PassResult) -> str | None:
        """Return a text that says what a message lacks for `step_scale`, or None."""


@dataclass(frozen=True, kw_only=True)
class GradientCodec[Values](Codec[Gradient, StepGradient[Values]]):
    """Base class of the codecs for backprop. A pass whose loss or gradient is not finite is left out of its step."""

    loss: StepScale
    aggregation: Aggregation = "mean"
    shapes: Shapes = Shapes((), ())  # noqa: RUF009 (immutable)

    @abstractmethod
    def plan(self, replica: Replica, unreached: Collection[str]) -> Shapes:
        """Return the shape in which each trained parameter's gradient is sent."""

    @abstractmethod
    def rounded(
        self, replica: Replica, step: int, values: torch.Tensor, loss: float | torch.Tensor, targets: int | torch.Tensor
    ) -> PassResult:
        """Quantize `values`, the gradient of a sum of `targets` losses. Return the message, or `NOT_FINITE`."""

    @abstractmethod
    def size_defect(self, sketches: EncodedGradient) -> str | None:
        """Return a text that says how an encoded gradient's size differs from what `rounded` produces, or None."""

    @abstractmethod
    def mean(self, step: int, passes: Sequence[Weighted], scale: float) -> tuple[Values, int]:
        """Return `scale` times the mean gradient of the passes, and the number of outliers. `passes` may be empty."""

    @abstractmethod
    def decoded(self, sketches: EncodedGradient) -> npt.NDArray[np.float64]:
        """Return the dequantized values of an encoded gradient, flat."""

    def distance(self, one: EncodedGradient, other: EncodedGradient) -> float:
        """Return |one - other| / max(|one|, |other|), over the finite entries of two gradients.

        Return inf if their non-finite entries are at different positions.
        """
        first = self.decoded(one)
        second = self.decoded(other)
        finite = np.isfinite(first)
        if not np.array_equal(finite, np.isfinite(second)):
            return math.inf
        first = first[finite]
        second = second[finite]
        return relative_distance(*(float(np.linalg.norm(values)) for values in (first, second, first - second)))

    def rounded_error(self, error: float) -> float:
        """Return the expected `distance` after quantization of two gradients that were `error` apart before it."""
        return error

    @property
    def decoder(self) -> Decoder | None:
        return self

    def prepare(self, replica: Replica, unreached: Collection[str]) -> Prepared:
        ranks, units = self.plan(replica, unreached)
        return {"sketches": [[*pair, unit] for pair, unit in zip(ranks, units, strict=True)]}

    def for_ledger(self, header: Prepared) -> Self:
        return replace(self, shapes=Shapes(recorded_ranks(header), tuple(unit for *_, unit in header["sketches"])))

    def encode(self, replica: Replica, step: int, measured: Gradient) -> PassResult:
        """Quantize a gradient into a message. A gradient of zero is sent without any bytes."""
        if measured.is_zero:
            sketches = EncodedGradient(int(measured.targets), b"", b"")
            result = PassResult((), 0.0, float32(float(measured.loss)), sketches=sketches)
        else:
            result = self.rounded(replica, step, measured.values, measured.loss, measured.targets)
        if not (result.sketches and result.sketches.targets and math.isfinite(result.loss)):
            return NOT_FINITE
        return result if math.isnan(measured.spread) else replace(result, spread=float32(measured.spread))

    def defect(self, result: PassResult, members: range) -> str | None:
        sketches = result.sketches
        if result.slopes:
            return f"{len(result.slopes)} slopes for 0 directions"
        if sketches is None:
            return "no result of a backward pass"
        if not is_size(result.gradient_rms or 0.0):
            return f"a gradient with the RMS {result.gradient_rms}"
        if not sketches.targets:
            return "a gradient without targets" if any(sketches.sizes) else None
        if not math.isfinite(result.loss):
            return f"targets with the loss {result.loss}"
        return self.loss.defect(result) or (self.size_defect(sketches) if any(sketches.sizes) else None)

    def combine(self, step: int, results: Sequence[PassResult], shares: Sequence[float] = ()) -> StepGradient[Values]:
        """Return the step's gradient: the mean over all targets, or a robust mean of the passes."""
        usable = usable_passes(results, shares)
        voters = with_gradient(usable)
        loss = math.nan
        scale = 1.0
        if usable:
            targets = _targets(usable)
            loss = float32(total([weighted.result.loss * weighted.targets for weighted in usable]) / sum(targets))
            scale = self.loss.step_scale([weighted.result for weighted in usable], targets, loss)
            scale *= sum(weighted.targets for weighted in voters) / sum(targets)  # the other passes count as zeros
        values, outliers = self.mean(step, voters, scale)
        signal_share = self._signal_share(step, _by_data_set(results, shares), values)
        return StepGradient(values, loss, outliers, 1 - len(usable) / len(results), signal_share)

    def signal_share(self, combined: StepGradient[Values]) -> float:
        return combined.signal_share

    def per_target(self, sketches: EncodedGradient) -> npt.NDArray[np.float64]:
        """Return the gradient of a pass's mean loss, flat."""
        return self.decoded(sketches) / sketches.targets

    @property
    def rounding_variance(self) -> float:
        """Return the squared norm of the quantization error, as a fraction of the gradient's squared norm."""
        return 0.0

    def squares(self, passes: Sequence[Weighted], values: Values) -> Squares:
        """Return the squared norms of each pass's gradient and of their mean, for `signal_share`.

        `values` is what `mean` has returned for these passes. The default ignores it, and decodes the passes again.
        """
        return Squares.of((self.per_target(weighted.sketches) for weighted in passes), _targets(passes))

    def sample(self, step: int, sketches: EncodedGradient) -> npt.NDArray[np.float64]:
        """Return a subset of `per_target`'s entries, at the same positions for all passes of a step. Default: all."""
        return self.per_target(sketches)

    def _signal_share(self, step: int, groups: Sequence[Sequence[Weighted]], values: Values) -> float:
        """Return signal / (signal + noise) of a pass's gradient, or NaN.

        Args:
            groups: The passes of each data set.
            values: What `mean` has returned for all these passes.
        """
        voters = [with_gradient(passes) for passes in groups]
        if not any(voters) or min(map(len, groups)) < 2:
            return math.nan
        if len(groups) == 1:
            of_all = self.squares(voters[0], values)
            of_each = [of_all]
        else:  # `values` mixes the data sets, so estimate each one's norms from a sample of the entries
            samples = [[self.sample(step, weighted.sketches) for weighted in passes] for passes in voters]
            of_all = Squares.of(chain(*samples), _targets([*chain(*voters)]))
            of_each = list(map(Squares.of, samples, map(_targets, voters)))
        data_sets = list(map(DataSet, map(_targets, groups), map(_targets, voters), of_each))
        return share_of_signal(data_sets, of_all.of_mean, self.rounding_variance)


def _by_data_set(results: Sequence[PassResult], shares: Sequence[float]) -> list[list[Weighted]]:
    """Group the usable passes by data set. A data set without any is left out."""
    size = len(results) // max(1, len(shares))
    runs = (results[first : first + size] for first in range(0, len(results), size))
    return list(filter(None, (usable_passes(run, shares[index : index + 1]) for index, run in enumerate(runs))))


def usable_passes(results: Sequence[PassResult], shares: Sequence[float]) -> list[Weighted]:
    """Return the passes with a finite loss and gradient, which are those with targets, and their weights."""
    return [
        Weighted(result, result.sketches, weight)
        for result, weight in zip(results, share_weights(shares, len(results)), strict=True)
        if result.sketches and result.sketches.targets
    ]


def with_gradient(passes: Sequence[Weighted]) -> list[Weighted]:
    """Return the passes whose gradient is not zero."""
    return [weighted for weighted in passes if weighted.sketches.has_slopes]


def _targets(passes: Sequence[Weighted]) -> list[int]:
    return [weighted.targets for weighted in passes]


def share_weights(shares: Sequence[float], passes: int) -> list[int]:
    """Return the integer weight of each of a step's passes, from the share of its data set.

    With shares (0.75, 0.25) and 4 passes, the weights are in the ratio 3 : 3 : 1 : 1. Without shares, all are 1.
    """
    weights = [max(1, round(share * _WHOLE)) for share in shares] or [1]
    return [weight for weight in weights for _ in range(passes // len(weights))]


def is_size(value: float) -> bool:
    """Return whether a number is finite and not negative."""
    return 0 <= value < math.inf


def wrong_sizes(sketches: EncodedGradient, scales: int, slopes: int) -> str | None:
    """Return an error text unless an encoded gradient has these numbers of bytes of scales and of slopes."""
    scale_bytes, slope_bytes = sketches.sizes
    if slope_bytes != slopes:
        return f"{slope_bytes} bytes of slopes instead of {slopes}"
    return f"{scale_bytes} bytes of scales instead of {scales}" if scale_bytes != scales else None


def relative_distance(one: float, other: float, difference: float) -> float:
    """Return difference / max(one, other), given the norms of two vectors and the norm of their difference."""
    return difference / max(one, other) if difference else 0.0


def is_robust_mean(how: Aggregation, passes: int) -> bool:
    """Return whether to take a trimmed mean or median. With fewer than three passes, the plain mean is taken."""
    return how != "mean" and passes >= 3


def robust_mean[Float: (np.float32, np.float64)](values: npt.NDArray[Float], how: Aggregation) -> npt.NDArray[Float]:
    """Return the trimmed mean over the first axis. The median is the trimmed mean that keeps one or two."""
    at_each_end = (len(values) - 1) // 2 if how == "median" else max(1, int(_TRIMMED_SHARE * len(values)))
    kept = np.sort(values, axis=0)[at_each_end:-at_each_end]
    total: Any = sum(kept)  # row after row: the order of numpy's own sum is not promised
    return np.asarray(total / len(kept))


def count_outliers(squared_distances: npt.NDArray[np.float64]) -> int:
    """Return the number of outliers, given each pass's squared distance from the robust mean."""
    return int((squared_distances > _OUTLIER_FACTOR**2 * np.median(squared_distances)).sum())
