"""The exact update on a GPU: copies a group of commits there once, and launches `zoray._core.update.triton_kernel`.

Parameters of equal shape share a launch, so an update takes a handful of launches and copies, however many layers the
model has. Importing this module takes Triton.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Sequence
from ctypes import c_int32
from typing import Any

import numpy as np
import torch

from zoray._core.directions import Directions, ParamSpec, vector_bytes
from zoray._core.ledger.commits import COEFFICIENT_LIMIT, Commit
from zoray._core.update.reference import Shard, Terms
from zoray._core.update.rounding import rounding_key
from zoray._core.update.sketched import SketchedCommits
from zoray._core.update.triton_kernel import update_tile, update_tile_by_sketches

_TILE = 64
"""Rows and columns of a tile. Larger ones need so many registers that a GPU computes too few at a time."""


class CommitsOnGpu(ABC):
    """Consecutive commits in a GPU's memory, ready to be applied to shards there.

    Args:
        tables: are the kernel's tensor arguments besides the weights and the rounding keys, by name.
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
