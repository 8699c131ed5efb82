"""The exact update of a backward pass's commit in torch's operations: W <- decay W - eta A C B^T.

A and B are signs and C is int8, so S = A C B^T is a product of small integers. With at most `MAX_SKETCH` numbers in C,
every partial sum is an integer that float32 holds, in any order. Rounding is that of `update.reference`.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from zoray.errors import LedgerError
from zoray.ledger.commits import Commit, SketchUpdate
from zoray.spsa.directions import Directions, ParamSpec, SketchLayout
from zoray.spsa.update.reference import Shard, block_size, blocks
from zoray.spsa.update.rounding import rounding_key, stochastic_round

_TF32_STEP = 2.0**11
"""Base of two digits, because TensorFloat-32 keeps 11 bits of a factor."""


def sketches_of(directions: Directions, commit: Commit) -> SketchUpdate:
    """Return a commit's sketch of each parameter. In a commit of directions alone, all have the ranks (0, 0).

    Raises:
        LedgerError: The commit belongs to another set of parameters.
    """
    count = len(directions.layout.specs)
    update = commit.sketches if commit.sketches else SketchUpdate(((0, 0),) * count, (0.0,) * count, b"")
    if len(update.ranks) != count:
        what = f"step {commit.step} updates {len(update.ranks)} parameters, and the model trains {count}"
        raise LedgerError(what, advice="train the parameters that the run trained")
    return update


class SketchedCommits:
    """Consecutive commits whose sketches have the same ranks.

    Raises:
        LedgerError: They belong to another set of parameters.
    """

    def __init__(self, directions: Directions, commits: Sequence[Commit]) -> None:
        self.directions = directions
        self.updates = [(commit, sketches_of(directions, commit)) for commit in commits]
        self.layout = SketchLayout(directions, self.updates[0][1].ranks)

    def covers(self, spec: ParamSpec) -> bool:
        """Return whether the parameter has a sketch. The others follow the commits' directions."""
        return spec.name in self.layout.specs

    def apply(self, shard: Shard) -> None:
        """Apply the commits to a shard in place, on any device."""
        parameter = shard.spec
        spec = self.layout.specs[parameter.name]
        device = shard.values.device
        for commit, update in self.updates:
            entries = torch.frombuffer(bytearray(update.coefficients[spec.entries]), dtype=torch.int8)
            sketch = entries.view(spec.ranks).to(device).float()
            left, right = (
                None if signs is None else torch.from_numpy(signs).to(device).float()
                for signs in self.directions.bases(commit.step, parameter, spec.ranks)
            )
            expanded = sketch if left is None else left.t() @ sketch  # A C
            if right is not None and device.type != "cpu":
                expanded, right = split_for_tf32(expanded, right)
            key = rounding_key(self.directions.run_seed, commit.step, parameter.name)
            for values, row, col in blocks(shard, block_size(device)):
                height, width = values.shape
                rows = expanded[row : row + height]
                sums = rows[:, col : col + width].clone() if right is None else rows @ right[:, col : col + width]
                exact = values.float()
                if commit.decay != 1:
                    exact.mul_(commit.decay)
                # A sum of zeros has a sign that depends on the kernel, and would reach weights that are -0.
                exact.sub_(sums.add_(0.0).mul_(update.etas[spec.index]))
                if values.dtype != torch.float32:  # else `exact` is `values`
                    values.copy_(stochastic_round(exact, values.dtype, key, row * parameter.cols + col))


def split_for_tf32(integers: torch.Tensor, signs: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return factors with the same product whose entries have 11 bits, so that it stays exact in a GPU's TF32."""
    high = (integers / _TF32_STEP).trunc_().mul_(_TF32_STEP)
    return torch.cat([high, integers - high], 1), torch.cat([signs, signs])
