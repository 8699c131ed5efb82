"""The exact update on a GPU: copies a group of commits there once, and launches the kernels of `triton_kernel`.

Parameters of equal shape share a launch, so an update takes a handful of launches and copies, however many layers the
model has. `gives_the_same_bits` tries a kernel before it touches a model. Importing this module takes Triton.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from ctypes import c_int32
from functools import partial
from typing import Any

import numpy as np
import torch

from zoray.ledger.commits import COEFFICIENT_LIMIT, Commit, SketchUpdate, float32, make_commit
from zoray.spsa.directions import Directions, ParamSpec, make_layout, vector_bytes
from zoray.spsa.update.reference import Shard, Terms, apply_with_torch
from zoray.spsa.update.rounding import rounding_key
from zoray.spsa.update.sketched import SketchedCommits
from zoray.spsa.update.triton_kernel import update_tile, update_tile_by_sketches

_TILE = 64
"""Rows and columns of a tile. Larger ones take more registers, and a GPU computes too few at a time."""

_TRIAL_SHAPE = (96, 192)
_TRIAL_ETAS = (float32(1.2345e-5), float32(1.7e-41))
"""A normal and a subnormal float32."""

_TRIAL_DECAY = float32(0.999)

_TRIAL_RANKS = ((80, 16), (16, 40))
"""With 80 rows of large entries, A C has integers above 2,048, which float16 does not hold. With 16 it has none."""


class CommitsOnGpu(ABC):
    """Consecutive commits in a GPU's memory, ready to be applied to shards there.

    Args:
        tables: The kernel's tensor arguments besides the weights and the rounding keys, by name.
    """

    def __init__(
        self,
        kernel: Any,
        directions: Directions,
        commits: Sequence[Commit],
        tables: dict[str, torch.Tensor],
        device: torch.device,
    ) -> None:
        specs = directions.layout.specs
        keys = [
            [c_int32(rounding_key(directions.run_seed, commit.step, spec.name)).value for commit in commits]
            for spec in specs
        ]
        tables = {**tables, "keys": torch.tensor(keys, dtype=torch.int32)}
        self._kernel = kernel
        self._device = device
        self._commits = len(commits)
        self._indices = {spec.name: index for index, spec in enumerate(specs)}
        self._tables = {name: table.to(device) for name, table in tables.items()}

    @abstractmethod
    def _offsets(self, spec: ParamSpec) -> tuple[int, int]:
        """Return where a parameter's signs and its coefficients begin in the tables."""

    @abstractmethod
    def _scalars(self, spec: ParamSpec) -> dict[str, int]:
        """Return the kernel's own arguments for a parameter. Only parameters with equal ones share a launch."""

    def apply(self, shards: Iterable[Shard]) -> None:
        """Apply the commits to shards in place: one launch for all that differ in nothing but their place."""
        launches = defaultdict(list)
        for shard in shards:
            values = shard.values
            if values.numel():
                alignment = values.data_ptr() % (16 * values.element_size())
                scalars = self._scalars(shard.spec).values()
                launches[values.dtype, alignment, shard.start, shard.stop, shard.spec.cols, *scalars].append(shard)
        rows = [self._member(shard, group[0]) for group in launches.values() for shard in group]
        members = torch.tensor(rows).to(self._device)
        done = 0
        for group in launches.values():
            self._launch(group[0], members[done : done + len(group)])
            done += len(group)

    def _member(self, shard: Shard, first: Shard) -> tuple[int, ...]:
        """Return what tells a shard from the first one of its launch: a row of the kernels' `members`."""
        distance = (shard.values.data_ptr() - first.values.data_ptr()) // first.values.element_size()
        return distance, self._indices[shard.spec.name] * self._commits, *self._offsets(shard.spec)

    def _launch(self, first: Shard, members: torch.Tensor) -> None:
        values = first.values
        cols = first.spec.cols
        top = first.start // cols // 8 * 8  # the signs of a tile's rows begin at a whole byte
        end = first.stop - top * cols
        tiles = -(-end // (cols * _TILE)) * -(-cols // _TILE)
        with torch.cuda.device_of(values):  # type: ignore[no-untyped-call]  # Triton launches on the current device
            self._kernel[tiles, len(members)](
                values=values.view(torch.int16) if values.dtype == torch.bfloat16 else values,
                members=members,
                begin=first.start - top * cols,
                end=end,
                top=top,
                cols=cols,
                commits=self._commits,
                **self._tables,
                **self._scalars(first.spec),
                TILE=_TILE,
                enable_fp_fusion=False,  # a product and a difference must stay two operations
            )
            if values.is_cuda:
                for table in self._tables.values():  # another stream may have made them
                    table.record_stream(torch.cuda.current_stream())


class TermsOnGpu(CommitsOnGpu):
    """The directions of commits: W <- decay W - eta sum_k c_k a_k b_k^T."""

    def __init__(self, terms: Terms, device: torch.device) -> None:
        tables = {
            "signs": torch.from_numpy(terms.packed),
            "coefficients": terms.coefficients,
            "borders": torch.tensor([0, *(span.stop for span in terms.ranges)], dtype=torch.int32),
            "scales": torch.tensor([(commit.eta, commit.decay) for commit in terms.commits]),
        }
        super().__init__(update_tile, terms.directions, terms.commits, tables, device)
        self._shared = {"stride": terms.packed.shape[1], "ONE_EACH": terms.one_each, "INT8": has_int8_dot(device)}

    def _offsets(self, spec: ParamSpec) -> tuple[int, int]:
        return spec.offset, 0

    def _scalars(self, spec: ParamSpec) -> dict[str, int]:
        return {"row_bytes": spec.row_bytes, **self._shared}


class SketchesOnGpu(CommitsOnGpu):
    """The sketches of commits: W <- decay W - eta A C B^T."""

    def __init__(self, sketched: SketchedCommits, device: torch.device) -> None:
        self._layout = sketched.layout
        commits = [commit for commit, _ in sketched.updates]
        entries = b"".join(update.coefficients for _, update in sketched.updates)
        scales = [[(eta, commit.decay) for eta in update.etas] for commit, update in sketched.updates]
        tables = {
            "bases": torch.from_numpy(np.stack([self._layout.packed_bases(commit.step) for commit in commits])),
            "sketches": torch.frombuffer(bytearray(entries), dtype=torch.int8),
            "scales": torch.tensor(scales).transpose(0, 1).contiguous(),
        }
        super().__init__(update_tile_by_sketches, sketched.directions, commits, tables, device)

    def _offsets(self, spec: ParamSpec) -> tuple[int, int]:
        sketch = self._layout.specs[spec.name]
        return sketch.left.start, sketch.entries.start

    def _scalars(self, spec: ParamSpec) -> dict[str, int]:
        left_rank, right_rank = self._layout.specs[spec.name].ranks
        return {
            "bases_stride": self._layout.basis_bytes,
            "sketches_stride": self._layout.entries,
            "left_rank": left_rank,
            "right_rank": right_rank,
            "left_bytes": vector_bytes(left_rank, spec.rows),
            "right_bytes": vector_bytes(right_rank, spec.cols),
            "LEFT_IDENTITY": left_rank == spec.rows,
            "RIGHT_IDENTITY": right_rank == spec.cols,
            "LEFT_DEPTH": 16 if left_rank <= 16 else 32,
            "RIGHT_DEPTH": 16 if right_rank <= 16 else 32,
            "ONE_DIGIT": left_rank == spec.rows or COEFFICIENT_LIMIT * left_rank <= 2**11,
        }


def has_int8_dot(device: torch.device) -> bool:
    """Return whether Triton compiles int8 products for this device: not for GPUs before Ampere, such as the T4."""
    return device.type != "cuda" or torch.cuda.get_device_capability(device) >= (8, 0)


def gives_the_same_bits(device: torch.device, dtype: torch.dtype, sketched: bool = False) -> bool:
    """Return whether the kernel for directions, or that for sketches, agrees with the CPU."""
    directions = Directions(make_layout({"weight": torch.zeros(_TRIAL_SHAPE, dtype=dtype)}), 0)
    (spec,) = directions.layout.specs
    check = _sketches_agree if sketched else _directions_agree
    return all(check(directions, spec, eta, device) for eta in _TRIAL_ETAS)


def _directions_agree(directions: Directions, spec: ParamSpec, eta: float, device: torch.device) -> bool:
    for coefficients in ([93], range(-20, 21)):
        terms = Terms(directions, [make_commit(0, eta, _TRIAL_DECAY, 1.0, coefficients, bytes(32))])
        if not _agree(spec, partial(apply_with_torch, terms), TermsOnGpu(terms, device), device):
            return False
    return True


def _sketches_agree(directions: Directions, spec: ParamSpec, eta: float, device: torch.device) -> bool:
    for left_rank, right_rank in _TRIAL_RANKS:
        entries = (127 - np.arange(left_rank * right_rank) % 7).astype(np.int8)
        update = SketchUpdate(((left_rank, right_rank),), (eta,), entries.tobytes())
        commits = SketchedCommits(directions, [make_commit(0, 0.0, _TRIAL_DECAY, 1.0, (), bytes(32), sketches=update)])
        if not _agree(spec, commits.apply, SketchesOnGpu(commits, device), device):
            return False
    return True


def _agree(spec: ParamSpec, on_cpu: Callable[[Shard], None], on_gpu: CommitsOnGpu, device: torch.device) -> bool:
    """Return whether the kernel agrees with the CPU.

    The weights start as nearly eta * S, so a product that is not rounded by itself shows in the difference.
    """
    expected = torch.zeros(spec.numel, dtype=getattr(torch, spec.dtype))
    on_cpu(Shard(spec, expected))
    actual = expected.neg_().to(device, copy=True)
    on_cpu(Shard(spec, expected))
    on_gpu.apply([Shard(spec, actual)])
    return torch.equal(actual.cpu().view(torch.uint8), expected.view(torch.uint8))
