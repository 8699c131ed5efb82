"""The exact update: theta <- decay * theta - eta * sum_k c_k z_k, bit for bit the same everywhere.

On a GPU, Triton kernels make it (`gpu`). Elsewhere torch's operations do: `reference` for directions, and `sketched`
for the sketches of a backward pass. The result does not depend on the device, on how weights are split into blocks and
shards, or on how commits are grouped.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import groupby
from typing import TYPE_CHECKING

import torch

from zoray.ledger.commits import Commit
from zoray.spsa.directions import Directions, SketchLayout
from zoray.spsa.update.reference import Shard, Terms, apply_with_torch
from zoray.spsa.update.sketched import SketchedCommits, sketches_of
from zoray.system import pulse
from zoray.system.devices import out_of_memory

if TYPE_CHECKING:
    from zoray.spsa.update.gpu import CommitsOnGpu

_GROUP_DIRECTIONS = 1024
"""Most directions in a group of commits, unless a single commit has more."""

_GROUP_BYTES = 64 << 20
"""Most bytes of its directions, bases and sketches."""


def apply_commits(directions: Directions, shards: Iterable[Shard], commits: Sequence[Commit]) -> None:
    """Apply consecutive commits to the weights, in place.

    Args:
        shards: Weights that this process holds. They are iterated once for each group of commits.
        commits: Commits from the weights' step on.
    """
    with torch.no_grad():
        for group in commit_groups(commits, directions):
            group.apply(shards)


def commit_groups(commits: Sequence[Commit], directions: Directions) -> Iterator[CommitGroup]:
    """Split commits into groups whose signs fit in memory together, and whose sketches have equal ranks."""
    for ranks, alike in groupby(commits, lambda commit: sketches_of(directions, commit).ranks):
        layout = SketchLayout(directions, ranks)
        group: list[Commit] = []
        count = 0
        for commit in alike:
            count += len(commit.coefficients)
            size = count * directions.layout.total_bytes + (len(group) + 1) * (layout.basis_bytes + layout.entries)
            if group and (count > _GROUP_DIRECTIONS or size > _GROUP_BYTES):
                yield CommitGroup(directions, group)
                group = []
                count = len(commit.coefficients)
            group.append(commit)
        yield CommitGroup(directions, group)


class CommitGroup:
    """Consecutive commits, ready to be applied to any shards."""

    def __init__(self, directions: Directions, commits: Sequence[Commit]) -> None:
        self._terms = Terms(directions, commits)
        self._sketched = SketchedCommits(directions, commits)
        self._on_gpu: dict[tuple[torch.device, bool], CommitsOnGpu] = {}

    def apply(self, shards: Iterable[Shard]) -> None:
        """Apply the commits to shards in place; no gradients may be recorded."""
        for_kernels = defaultdict(list)
        for shard in shards:
            pulse.advance()
            sketched = self._sketched.covers(shard.spec)
            if not sketched and not self._terms.commits:
                continue
            if has_kernel(shard.values.device, shard.values.dtype, sketched):
                for_kernels[shard.values.device, sketched].append(shard)
            elif sketched:
                self._sketched.apply(shard)
            else:
                apply_with_torch(self._terms, shard)
        for (device, sketched), own_shards in for_kernels.items():
            self._copied_to(device, sketched).apply(own_shards)

    def _copied_to(self, device: torch.device, sketched: bool) -> CommitsOnGpu:
        from zoray.spsa.update.gpu import SketchesOnGpu, TermsOnGpu

        if (device, sketched) not in self._on_gpu:
            copy = SketchesOnGpu(self._sketched, device) if sketched else TermsOnGpu(self._terms, device)
            self._on_gpu[device, sketched] = copy
        return self._on_gpu[device, sketched]


@lru_cache
def has_kernel(device: torch.device, dtype: torch.dtype, sketched: bool = False) -> bool:
    """Return whether the kernel for directions, or for sketches, works on this device and dtype. If not, warn once."""
    if device.type != "cuda":
        return False
    fault = kernel_fault(device, dtype, sketched)
    if fault:
        text = "Updates of %s weights take dozens of times as long as they could, because Triton fails: %s"
        logging.getLogger(__name__).warning(text, dtype, fault)
    return fault is None


def kernel_fault(device: torch.device, dtype: torch.dtype, sketched: bool) -> str | None:
    """Return why a kernel cannot be used on this GPU, or None if it gives the CPU's bits."""
    try:
        from zoray.spsa.update.gpu import gives_the_same_bits

        return None if gives_the_same_bits(device, dtype, sketched) else "it gives other bits than the CPU"
    except Exception as error:  # a C compiler that is missing, a driver that is too old, ...
        if out_of_memory(error):
            raise
        return f"{type(error).__name__}: {error}"
