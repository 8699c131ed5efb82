"""The codec of AdamW: it quantizes the whole gradient to a few bits per weight.

A replica rotates each block of 128 gradient entries by a seeded orthogonal matrix, and quantizes the results. These are
the *slopes*: the gradient's projections on the matrix's directions. The mean of a step's passes is rotated by a second
matrix and quantized again, for the commit. `rounding` defines the format of both. All results have the same bits on any
machine, and with any number of threads.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import SLOPE_BLOCK, Commit, RoundedSlopes, float32
from zoray.spsa.methods.base import mean
from zoray.step.codecs import base
from zoray.step.codecs.base import GradientCodec, Shapes, Weighted
from zoray.step.codecs.columns import Columns, in_threads
from zoray.step.codecs.jobs import FEW_PASSES, Add, Compare, Mean, OneReducer, Reducers
from zoray.step.codecs.rounding import GRIDS, LARGEST, Rounding, rotations
from zoray.step.codecs.signal import Squares, ordered_sum
from zoray.step.codecs.slices import sampled
from zoray.step.records import AWAITED, NOT_FINITE, EncodedGradient, PassResult, SplitSketches

if TYPE_CHECKING:
    import torch

    from zoray.model.replica import Replica

_LEVEL_CHANGES = 2.8
"""The c in this fit: after quantization to b bits, a relative distance d becomes sqrt(d^2 + c d / 2^b)."""


class MeanSlopes(NamedTuple):
    """The combined gradient of a step.

    Attributes:
        slopes: The mean of the passes, rotated and quantized again for the commit.
        rms: Mean of the passes' `gradient_rms`, for the logs.
        squares: Squared norms of the mean and of each pass, for the gradient noise scale.
    """

    slopes: RoundedSlopes
    rms: float
    squares: Squares


@dataclass(frozen=True, kw_only=True)
class SlopeCodec(GradientCodec[MeanSlopes]):
    """Quantizes the gradient of each pass's mean loss, and averages the passes of a step.

    Attributes:
        bits: Bits of a slope: 1, 2, 4 or 8.
        seed: Seed of the rotations.
        reducers: The processes that each sum and compare one slice of the messages. Default: this process alone.
    """

    bits: int
    seed: int
    reducers: Reducers | None = None

    def plan(self, replica: Replica, unreached: Collection[str]) -> Shapes:
        """Ask for the whole gradient of each parameter."""
        specs = replica.layout.specs
        return Shapes([(spec.rows, spec.cols) for spec in specs], [1.0] * len(specs))

    def rounded(
        self, replica: Replica, step: int, values: torch.Tensor, loss: float | torch.Tensor, targets: int | torch.Tensor
    ) -> PassResult:
        """Divide each entry of the gradient by its scale, rotate the blocks, and quantize them.

        The scale is `SlopeOptimizer.usual_size`, about sqrt(v) for AdamW. The optimizer divides by about the same
        number, so the quantization noise in its update is equally large for all weights.
        """
        import torch

        from zoray.system.transfers import fetch, upload_all

        rounding = Rounding(self.bits)
        of_passes, _ = rotations(self.seed, step)

        def packed(blocks: torch.Tensor, matrix: torch.Tensor) -> torch.Tensor:
            return rounding.pack(blocks.clamp(-LARGEST, LARGEST), matrix, of_passes.length)

        count = torch.as_tensor(targets)
        gradient = values.mul_(count.reciprocal())
        matrix = torch.from_numpy(of_passes.matrix)
        chunks = []
        for blocks in replica.optimizer.normalized_chunks(gradient):
            (matrix,) = upload_all([matrix], blocks.device)
            chunks.append(replica.gpu_path.graphs.run(None if blocks.is_cpu else rounding, packed, blocks, matrix))
        numbers = torch.as_tensor(loss, dtype=torch.float64), count, gradient.dot(gradient)
        mean_loss, count, squares, *chunks = fetch([*numbers, *chunks])  # the only wait of a pass
        rms = float32(math.sqrt(float(squares) / len(gradient)))
        if not math.isfinite(rms):
            return NOT_FINITE
        scales, slopes = (b"".join(parts) for parts in zip(*map(rounding.split, chunks), strict=True))
        sketches = EncodedGradient(int(count), scales, slopes)
        return PassResult((), 0.0, float32(float(mean_loss)), sketches=sketches, gradient_rms=rms)

    def size_defect(self, sketches: EncodedGradient) -> str | None:
        return base.wrong_sizes(sketches, self._blocks, self._blocks * Rounding(self.bits).block_bytes)

    @property
    def adds_early(self) -> bool:
        """Return whether the mean is a plain one. A robust mean needs all passes."""
        return self.aggregation == "mean"

    def summed_by(self, reducers: Callable[[Columns], Reducers]) -> Self:
        return replace(self, reducers=reducers(self._columns))

    def add_early(self, results: Sequence[PassResult], shares: Sequence[float] = ()) -> None:
        passes = base.with_gradient(base.usable_passes(results, shares))
        messages = [weighted.sketches for weighted in passes]
        awaited = sum(result is AWAITED for result in results)
        self._squared_norms(messages)
        if len(messages) + awaited > FEW_PASSES:
            self._reducers.run(Add([weighted.targets for weighted in passes], awaited), messages)

    def mean(self, step: int, passes: Sequence[Weighted], scale: float) -> tuple[MeanSlopes, int]:
        """Average the passes' slopes, then rotate and quantize the result for the commit.

        All passes of a step use the same rotation, so their slopes can be added without undoing it.
        """
        messages = [weighted.sketches for weighted in passes]
        job = Mean([weighted.targets for weighted in passes], scale, self.aggregation, self.seed, step)
        scales, packed, squares, distances = zip(*self._reducers.run(job, messages), strict=True)
        outliers = base.count_outliers(np.concatenate(distances).sum(0, dtype=np.float64)) if job.is_robust else 0
        of_mean = ordered_sum(np.concatenate(squares)) / scale / scale if scale else math.nan
        of_passes = self._squared_norms(messages)
        self._known_norms.clear()
        rms = mean([weighted.result.gradient_rms or 0.0 for weighted in passes] or [0.0])
        slopes = RoundedSlopes(self.bits, b"".join(scales), b"".join(packed))
        return MeanSlopes(slopes, rms, Squares(of_mean, of_passes)), outliers

    def squares(self, passes: Sequence[Weighted], values: MeanSlopes) -> Squares:
        """Return the squared norms that `mean` has already computed."""
        return values.squares

    def sample(self, step: int, sketches: EncodedGradient) -> npt.NDArray[np.float64]:
        """Return the slopes of a few evenly spaced blocks. Which blocks they are shifts from step to step."""
        sample = sampled(step, sketches)
        return Columns(self.bits, len(sample.scales)).slopes(sample, slice(None)).astype(np.float64).reshape(-1)

    def commit_bytes(self, weights: int) -> int:
        return Rounding(self.bits).total_bytes(weights)

    def decoded(self, sketches: EncodedGradient) -> npt.NDArray[np.float64]:
        return Columns(self.bits, len(sketches.scales)).slopes(sketches, slice(None)).T.astype(np.float64).reshape(-1)

    def distance(self, one: EncodedGradient, other: EncodedGradient) -> float:
        squares = np.sum(self._reducers.run(Compare(), [one, other]), axis=0)
        return base.relative_distance(*map(math.sqrt, squares))

    def per_target(self, sketches: EncodedGradient) -> npt.NDArray[np.float64]:
        return self.decoded(sketches)

    @property
    def rounding_variance(self) -> float:
        return GRIDS[self.bits].variance

    def rounded_error(self, error: float) -> float:
        """Return the expected `distance` after quantization of two gradients that were `error` apart before it.

        It is larger than `error`. A fraction of the slopes, proportional to `error`, falls on different sides of a
        threshold, and each of these then differs by a whole quantization level.
        """
        return math.sqrt(error * (error + _LEVEL_CHANGES / 2**self.bits))

    def _squared_norms(self, messages: Sequence[EncodedGradient]) -> list[float]:
        """Return the squared norm of each message. The last call's norms are cached, so that each is computed once."""
        known = self._known_norms

        def norm(sketches: EncodedGradient) -> float:
            return sketches.square if isinstance(sketches, SplitSketches) else self._columns.squared_norm(sketches)

        new = [sketches for sketches in messages if id(sketches) not in known]
        is_quick = all(isinstance(sketches, SplitSketches) for sketches in new)
        norms = map(norm, new) if is_quick else in_threads(norm, new)
        known |= {id(sketches): (sketches, square) for sketches, square in zip(new, norms, strict=True)}
        for key in known.keys() - set(map(id, messages)):
            del known[key]
        return [known[id(sketches)][1] for sketches in messages]

    @cached_property
    def _known_norms(self) -> dict[int, tuple[EncodedGradient, float]]:
        return {}

    @cached_property
    def _reducers(self) -> Reducers:
        return self.reducers or OneReducer(self._columns)

    @cached_property
    def _columns(self) -> Columns:
        return Columns(self.bits, self._blocks)

    @cached_property
    def _blocks(self) -> int:
        return sum(math.ceil(rows * cols / SLOPE_BLOCK) for rows, cols in self.shapes.ranks)


def committed_gradient(
    slopes: RoundedSlopes, seed: int, step: int, device: torch.device, chunks: Iterable[slice]
) -> Iterator[torch.Tensor]:
    """Dequantize a commit's slopes, and undo both rotations. Yield the gradient in chunks of shape (blocks, 128).

    Each entry is still divided by its scale, `SlopeOptimizer.usual_size`.
    """
    import torch

    rounding = Rounding(slopes.bits)
    of_passes, of_commit = rotations(seed, step)
    both = of_passes.then(of_commit)
    # float32 would hold these integers too, but `torch.set_float32_matmul_precision` can make its matmul inexact.
    matrix = torch.from_numpy(both.matrix.T.copy()).to(device).double()
    for chunk in chunks:
        packed = slopes.packed[chunk.start * rounding.block_bytes : chunk.stop * rounding.block_bytes]
        levels, factors = rounding.unpack(slopes.scales[chunk], packed, device)
        yield (levels.double() @ matrix).float().mul_(factors * (1 / both.length))


def commit_integers(commit: Commit) -> npt.NDArray[np.integer[Any]]:
    """Return a commit's quantized values in the order of its record: AdamW's slopes, or sketches and coefficients."""
    if commit.slopes:
        levels = Rounding(commit.slopes.bits).levels_of_byte.astype(np.int16)
        return levels.take(np.frombuffer(commit.slopes.packed, np.uint8), axis=0).reshape(-1)
    sketched = np.frombuffer(commit.sketches.coefficients if commit.sketches else b"", np.int8)
    return np.concatenate([sketched, np.array(commit.coefficients, np.int8)])
