"""The exact update on a GPU: one Triton kernel reads and writes each weight once.

The packed signs go to the GPU once for each group of commits. The sum of a commit's terms is an int8
product on tensor cores, 32 terms at a time. With one term it is an outer product of two vectors of
floats. Both are exact. Importing this module takes Triton.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable
from ctypes import c_int32

import torch
import triton
import triton.language as tl

from zoray.directions.layout import make_layout
from zoray.directions.random_signs import Directions
from zoray.ledger.commits import float32, make_commit
from zoray.update.reference import MULTIPLIERS, Shard, Terms, apply_with_torch

_TILE = 64
"""Rows and columns of a tile. Larger ones need so many registers that a GPU computes too few at a time."""

_FIRST, _SECOND, _THIRD = (tl.constexpr(c_int32(multiplier).value) for multiplier in MULTIPLIERS)


class TermsOnGpu:
    """Terms in a GPU's memory, ready to be applied to shards there."""

    def __init__(self, terms: Terms, device: torch.device) -> None:
        specs = terms.directions.layout.specs
        keys = [[c_int32(key).value for key in terms.rounding_keys(spec)] for spec in specs]
        self._rows = {spec.name: row for row, spec in enumerate(specs)}
        self._commits = len(terms.commits)
        self._single = all(each.stop - each.start == 1 for each in terms.ranges)
        self._tables = [
            torch.from_numpy(terms.packed).to(device),
            terms.coefficients.to(device),
            torch.tensor([0, *(each.stop for each in terms.ranges)], dtype=torch.int32).to(device),
            torch.tensor([(commit.eta, commit.decay) for commit in terms.commits]).to(device),
            torch.tensor(keys, dtype=torch.int32).to(device),
        ]

    def apply(self, shards: Iterable[Shard]) -> None:
        """Apply the commits to shards in place: one launch for all that differ in nothing but their place."""
        alike = defaultdict(list)
        for shard in shards:
            spec, values = shard.spec, shard.values
            if values.numel():
                alignment = values.data_ptr() % (16 * values.element_size())
                alike[values.dtype, alignment, shard.start, shard.stop, spec.cols, spec.row_bytes].append(shard)
        members = [self._member(shard, group[0]) for group in alike.values() for shard in group]
        table, done = torch.tensor(members).to(self._tables[0].device), 0
        for group in alike.values():
            self._launch(group[0], table[done:], len(group))
            done += len(group)

    def _member(self, shard: Shard, first: Shard) -> tuple[int, int, int]:
        """What tells a shard from the first one of its launch."""
        distance = (shard.values.data_ptr() - first.values.data_ptr()) // first.values.element_size()
        return distance, shard.spec.offset, self._rows[shard.spec.name] * self._commits

    def _launch(self, first: Shard, members: torch.Tensor, count: int) -> None:
        values, cols = first.values, first.spec.cols
        top = first.start // cols // 8 * 8
        begin, end = first.start - top * cols, first.stop - top * cols
        tiles = -(-end // (cols * _TILE)) * -(-cols // _TILE)
        signs, *tables = self._tables
        # Triton launches on the current device. A product and a difference must stay two operations.
        with torch.cuda.device_of(values):  # type: ignore[no-untyped-call]
            update_tile[tiles, count](
                values.view(torch.int16) if values.dtype == torch.bfloat16 else values,
                members,
                begin,
                end,
                top,
                cols,
                signs,
                signs.shape[1],
                first.spec.row_bytes,
                *tables,
                self._commits,
                SINGLE=self._single,
                HEIGHT=_TILE,
                WIDTH=_TILE,
                enable_fp_fusion=False,
            )
            if values.is_cuda:
                for each in self._tables:  # which another stream may have made
                    each.record_stream(torch.cuda.current_stream())


def gives_the_same_bits(device: torch.device, dtype: torch.dtype) -> bool:
    """Whether the kernel agrees with a processor.

    The weights are nearly eta * S, so a product that is not rounded by itself shows in the difference.
    """
    directions = Directions(make_layout({"weight": torch.zeros(96, 192, dtype=dtype)}), 0)
    (spec,) = directions.layout.specs
    for coefficients, eta in itertools.product(([93], range(-20, 21)), (1.2345e-5, 1.7e-41)):
        terms = Terms(directions, [make_commit(0, float32(eta), float32(0.999), 1.0, coefficients, bytes(32))])
        expected = torch.zeros(spec.numel, dtype=dtype)
        apply_with_torch(terms, Shard(spec, expected))
        found = expected.neg_().to(device, copy=True)
        apply_with_torch(terms, Shard(spec, expected))
        TermsOnGpu(terms, device).apply([Shard(spec, found)])
        if not torch.equal(found.cpu().view(torch.uint8), expected.view(torch.uint8)):
            return False
    return True


@triton.jit(do_not_specialize=["members", "top", "commits"])  # type: ignore[untyped-decorator]
def update_tile(  # type: ignore[no-untyped-def]
    values,
    members,
    begin,
    end,
    top,
    cols,
    signs,
    stride,
    row_bytes,
    coefficients,
    borders,
    scales,
    keys,
    commits,
    SINGLE: tl.constexpr,
    HEIGHT: tl.constexpr,
    WIDTH: tl.constexpr,
):
    """Apply all commits to one tile of one of several matrices of the same shape.

    Args:
        values: elements begin..end-1 of the first matrix, counted from the start of row `top`, a multiple of 8.
            bfloat16 is viewed as int16, because Triton's interpreter converts subnormal numbers wrongly.
        members: for each matrix, the distance of its values from those of the first (a multiple of 16 elements),
            where its factors begin in a direction's bytes, and where its keys begin.
        signs: packed directions of the terms, `stride` bytes each.
        row_bytes: length of the left factor; 0 if all its signs are +1.
        borders: where the terms of each commit begin and end.
        scales: eta and decay of each commit.
        keys: of the commits, for stochastic rounding.
        SINGLE: every commit has one term.
    """
    member = members + 3 * tl.program_id(1)
    values += tl.multiple_of(tl.load(member), 16)
    signs += tl.load(member + 1)
    keys += tl.load(member + 2)
    tile, across = tl.program_id(0), tl.cdiv(cols, WIDTH)
    first_row, first_col = tile // across * HEIGHT, tile % across * WIDTH
    row, col = first_row + tl.arange(0, HEIGHT), first_col + tl.arange(0, WIDTH)
    at = row.to(tl.int64)[:, None] * cols + col[None, :]
    inside = (col < cols)[None, :] & (at >= begin) & (at < end)
    stored = tl.load(values + (at - begin), mask=inside, other=0)
    if stored.dtype == tl.int16:
        weights = (stored.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    else:
        weights = stored.to(tl.float32)
    index = ((at + top.to(tl.int64) * cols) * _FIRST).to(tl.int32)
    top_byte, left_byte = (top + first_row) // 8, first_col // 8
    col_signs, col_bytes = signs + row_bytes, tl.cdiv(cols, 8)
    for commit in range(commits):
        eta, decay = tl.load(scales + 2 * commit), tl.load(scales + 2 * commit + 1)
        if SINGLE:
            term, one = commit + tl.arange(0, 1), tl.full((1,), 1, tl.float32)
            a = with_signs(one, signs, term, commits, stride, top_byte, row_bytes, HEIGHT)
            b = with_signs(one, col_signs, term, commits, stride, left_byte, col_bytes, WIDTH)
            delta = tl.load(coefficients + commit).to(tl.float32) * eta * a * tl.trans(b)
        else:
            first, last = tl.load(borders + commit), tl.load(borders + commit + 1)
            sums = tl.zeros((HEIGHT, WIDTH), tl.int32)
            for k in range(first, last, 32):
                term = k + tl.arange(0, 32)
                c = tl.load(coefficients + term, mask=term < last, other=0)
                a = with_signs(c, signs, term, last, stride, top_byte, row_bytes, HEIGHT)
                b = with_signs(tl.full((32,), 1, tl.int8), col_signs, term, last, stride, left_byte, col_bytes, WIDTH)
                sums = tl.dot(a, tl.trans(b), sums, out_dtype=tl.int32)
            delta = sums.to(tl.float32) * eta
        weights = weights * decay - delta
        if stored.dtype != tl.float32:
            # The hash overflows on purpose. In 64 bits it does so in Triton's debug mode too.
            words = (index.to(tl.int64) + tl.load(keys + commit)).to(tl.int32)
            words = ((words ^ (words >> 15)).to(tl.int64) * _SECOND).to(tl.int32)
            words = ((words ^ (words >> 13)).to(tl.int64) * _THIRD).to(tl.int32)
            weights = stochastic_round(weights, words ^ (words >> 16), stored.dtype == tl.float16)
    if stored.dtype == tl.int16:
        weights = weights.to(tl.int32, bitcast=True) >> 16
    tl.store(values + (at - begin), weights.to(stored.dtype), mask=inside)


@triton.jit  # type: ignore[untyped-decorator]
def with_signs(numbers, signs, term, last, stride, first, stop, SIZE: tl.constexpr):  # type: ignore[no-untyped-def]
    """(SIZE, terms): each term's number with SIZE signs, from byte `first`. Signs from byte `stop` on are +1."""
    byte = first + tl.arange(0, SIZE // 8)
    inside = (byte < stop)[:, None] & (term < last)[None, :]
    packed = tl.load(signs + byte[:, None] + term.to(tl.int64)[None, :] * stride, mask=inside, other=0).to(tl.int32)
    minus = (packed[:, None, :] & (1 << tl.arange(0, 8))[None, :, None]) != 0
    return tl.where(minus, -numbers, numbers).reshape(SIZE, term.shape[0])


@triton.jit  # type: ignore[untyped-decorator]
def stochastic_round(exact, words, HALF: tl.constexpr):  # type: ignore[no-untyped-def]
    """`zoray.update.reference.stochastic_round` to float16 if HALF, else to bfloat16; the result is float32."""
    mask: tl.constexpr = 0x1FFF if HALF else 0xFFFF
    raw, random = exact.to(tl.int32, bitcast=True), words & mask
    rounded = ((raw + random) & ~mask).to(tl.float32, bitcast=True)
    if HALF:
        magnitude = tl.floor(tl.abs(exact) * 2.0**24 + random.to(tl.float32) * 2.0**-13) * 2.0**-24
        small = (magnitude.to(tl.int32, bitcast=True) | (raw & -(2**31))).to(tl.float32, bitcast=True)
        rounded = tl.where(tl.abs(exact) < 2.0**-14, small, rounded)
        rounded = rounded.to(tl.float16).to(tl.float32)  # infinite if too large
    return tl.where(tl.abs(exact) < float("inf"), rounded, exact)
