# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-decorators
"""The Triton kernels that apply commits on a GPU, with the same bits as `update.reference`.

Each kernel reads and writes a weight once, for any number of commits. One launch updates several matrices of the same
shape, and each Triton program owns one TILE x TILE tile of one matrix. Its sums are matmuls of small integers on tensor
cores, which are exact: in int8, or in float16 with float32 accumulation. `update.gpu` launches the kernels.

Both kernels have these arguments:

    values      The first matrix's weights. bfloat16 is viewed as int16, because Triton's interpreter converts subnormal
                numbers wrongly.
    top         The row from which positions are counted, a multiple of 8.
    begin, end  The range of positions that `values` holds. A shard may start and end in the middle of a row.
    members     Four offsets for each matrix of the launch: of its weights from `values` (a multiple of 16 elements),
                and of its keys, its signs or bases, and its sketch (0 for SPSA) in their arrays.
    keys        Seeds of the stochastic rounding, (parameters, commits).
"""

from __future__ import annotations

from ctypes import c_int32

import triton
import triton.language as tl

from zoray.spsa.update.rounding import MULTIPLIERS

_FIRST, _SECOND, _THIRD = (tl.constexpr(c_int32(multiplier).value) for multiplier in MULTIPLIERS)

_DEPTH = tl.constexpr(32)
"""Number of terms c_k a_k b_k^T that one `tl.dot` adds."""

_HALF_LIMIT = tl.constexpr(2048.0)
"""Limit up to which float16 holds every integer."""


@triton.jit(do_not_specialize=["members", "top", "commits"])
def update_tile(
    values,
    members,
    begin,
    end,
    top,
    cols,
    commits,
    keys,
    signs,
    stride,
    row_bytes,
    coefficients,
    borders,
    scales,
    ONE_EACH: tl.constexpr,
    INT8: tl.constexpr,
    TILE: tl.constexpr,
):
    """Apply SPSA's commits to one tile: W <- decay W - eta sum_k c_k a_k b_k^T.

    Args:
        signs: Packed directions of the terms, `stride` bytes each.
        row_bytes: Bytes of the packed factor a, or 0 for a vector parameter, whose a is 1.
        borders: Offsets of the commits' terms: commit i has those from borders[i] to borders[i + 1] - 1.
        scales: Eta and decay of each commit.
        ONE_EACH: Whether every commit has one term, so the sum is an outer product of two vectors.
        INT8: Whether to multiply in int8, and not in float16.
    """
    member = members + 4 * tl.program_id(1)
    keys += tl.load(member + 1)
    signs += tl.load(member + 2)
    places, inside, indices, first_row, first_col = locate_tile(values, member, begin, end, top, cols, TILE)
    stored = tl.load(places, mask=inside, other=0)
    weights = widened(stored)
    col_signs = signs + row_bytes
    col_bytes = tl.cdiv(cols, 8)
    for commit in range(commits):
        eta = tl.load(scales + 2 * commit)
        if ONE_EACH:
            term = commit + tl.arange(0, 1)
            one = tl.full((1,), 1, tl.float32)
            a = with_signs(one, signs, term, commits, stride, first_row, row_bytes, TILE)
            b = with_signs(one, col_signs, term, commits, stride, first_col, col_bytes, TILE)
            delta = tl.load(coefficients + commit).to(tl.float32) * eta * a * tl.trans(b)
        else:
            last = tl.load(borders + commit + 1)
            ones = tl.full((_DEPTH,), 1, tl.int8 if INT8 else tl.float16)
            sums = tl.zeros((TILE, TILE), tl.int32 if INT8 else tl.float32)
            for first in range(tl.load(borders + commit), last, _DEPTH):
                term = first + tl.arange(0, _DEPTH)
                c = tl.load(coefficients + term, mask=term < last, other=0).to(ones.dtype)
                a = with_signs(c, signs, term, last, stride, first_row, row_bytes, TILE)
                b = with_signs(ones, col_signs, term, last, stride, first_col, col_bytes, TILE)
                sums = tl.dot(a, tl.trans(b), sums, out_dtype=sums.dtype)
            delta = (sums.to(tl.float32) if INT8 else sums + 0.0) * eta  # + 0.0 turns -0 into 0, as an integer has it
        exact = weights * tl.load(scales + 2 * commit + 1) - delta
        weights = rounded_like(stored, exact, indices, tl.load(keys + commit))
    tl.store(places, narrowed(weights, stored), mask=inside)


@triton.jit(do_not_specialize=["members", "top", "commits", "left_rank", "right_rank"])
def update_tile_by_sketches(
    values,
    members,
    begin,
    end,
    top,
    cols,
    commits,
    keys,
    bases,
    bases_stride,
    sketches,
    sketches_stride,
    scales,
    left_rank,
    right_rank,
    left_bytes,
    right_bytes,
    LEFT_IDENTITY: tl.constexpr,
    RIGHT_IDENTITY: tl.constexpr,
    LEFT_DEPTH: tl.constexpr,
    RIGHT_DEPTH: tl.constexpr,
    ONE_DIGIT: tl.constexpr,
    TILE: tl.constexpr,
):
    """Apply Muon's commits to one tile: W <- decay W - eta A C B^T, with the sketch C and its bases A and B.

    Args:
        bases: Packed A^T and then B^T of each parameter, `bases_stride` bytes for each commit.
        sketches: C of each parameter, int8, `sketches_stride` entries for each commit.
        scales: Eta and decay, (parameters, commits, 2).
        left_bytes, right_bytes: Sizes of one vector of A and of B.
        LEFT_DEPTH, RIGHT_DEPTH: Numbers of vectors of A and of B that one `tl.dot` takes.
        ONE_DIGIT: Whether float16 holds every entry of A C exactly. If not, each is split into two base-2048 digits.
    """
    member = members + 4 * tl.program_id(1)
    keys += tl.load(member + 1)
    scales += 2 * tl.load(member + 1)
    bases += tl.load(member + 2)
    sketches += tl.load(member + 3)
    places, inside, indices, first_row, first_col = locate_tile(values, member, begin, end, top, cols, TILE)
    stored = tl.load(places, mask=inside, other=0)
    weights = widened(stored)
    for commit in range(commits):
        left = bases + commit * bases_stride
        right = left + left_rank * left_bytes
        sketch = sketches + commit * sketches_stride
        sums = tl.zeros((TILE, TILE), tl.float32)
        for first_j in range(0, right_rank, RIGHT_DEPTH):
            j = first_j + tl.arange(0, RIGHT_DEPTH)
            expanded = tl.zeros((TILE, RIGHT_DEPTH), tl.float32)  # these columns of A C
            for first_i in range(0, left_rank, LEFT_DEPTH):
                i = first_i + tl.arange(0, LEFT_DEPTH)
                in_sketch = (i < left_rank)[:, None] & (j < right_rank)[None, :]
                c = tl.load(sketch + i[:, None] * right_rank + j[None, :], mask=in_sketch, other=0)
                a = basis_tile(left, i, left_rank, left_bytes, first_row, LEFT_IDENTITY, TILE)
                expanded = tl.dot(a, c.to(tl.float16), expanded)
            b = tl.trans(basis_tile(right, j, right_rank, right_bytes, first_col, RIGHT_IDENTITY, TILE))
            if not ONE_DIGIT:
                # The entries of A C are below 2^22, so two digits to the base 2^11 hold them.
                high = (expanded * (1 / _HALF_LIMIT)).to(tl.int32).to(tl.float32)
                sums = tl.dot(high.to(tl.float16), (b * _HALF_LIMIT).to(tl.float16), sums)
                expanded -= high * _HALF_LIMIT
            sums = tl.dot(expanded.to(tl.float16), b, sums)
        delta = (sums + 0.0) * tl.load(scales + 2 * commit)  # + 0.0 turns -0 into 0
        exact = weights * tl.load(scales + 2 * commit + 1) - delta
        weights = rounded_like(stored, exact, indices, tl.load(keys + commit))
    tl.store(places, narrowed(weights, stored), mask=inside)


@triton.jit
def locate_tile(values, member, begin, end, top, cols, TILE: tl.constexpr):
    """Find this program's tile.

    Returns:
        The addresses of its weights, a mask of those in the shard, their hashed indices for stochastic rounding, and
        the tile's first row and first column in the matrix.
    """
    tiles_across = tl.cdiv(cols, TILE)
    first_row = tl.program_id(0) // tiles_across * TILE
    first_col = tl.program_id(0) % tiles_across * TILE
    row = first_row + tl.arange(0, TILE)
    col = first_col + tl.arange(0, TILE)
    offsets = row.to(tl.int64)[:, None] * cols + col[None, :]
    inside = (col < cols)[None, :] & (offsets >= begin) & (offsets < end)
    indices = ((offsets + top.to(tl.int64) * cols) * _FIRST).to(tl.int32)
    values += tl.multiple_of(tl.load(member), 16)
    return values + (offsets - begin), inside, indices, top + first_row, first_col


@triton.jit
def with_signs(numbers, signs, term, last, stride, first, stop, SIZE: tl.constexpr):
    """Multiply each term's number by SIZE signs of that term, from sign `first` on. Return (SIZE, terms).

    Signs from byte `stop` on, and those of terms from `last` on, are not read, and count as +1.
    """
    byte = first // 8 + tl.arange(0, SIZE // 8)
    inside = (byte < stop)[:, None] & (term < last)[None, :]
    packed = tl.load(signs + byte[:, None] + term.to(tl.int64)[None, :] * stride, mask=inside, other=0).to(tl.int32)
    minus = (packed[:, None, :] & (1 << tl.arange(0, 8))[None, :, None]) != 0
    return tl.where(minus, -numbers, numbers).reshape(SIZE, term.shape[0])


@triton.jit
def basis_tile(signs, vectors, rank, vector_bytes, first, IDENTITY: tl.constexpr, SIZE: tl.constexpr):
    """Return some vectors of a basis from element `first` on, as float16 (SIZE, vectors)."""
    if IDENTITY:
        tile = tl.where((first + tl.arange(0, SIZE))[:, None] == vectors[None, :], 1.0, 0.0).to(tl.float16)
    else:
        ones = tl.full(vectors.shape, 1, tl.float16)
        tile = with_signs(ones, signs, vectors, rank, vector_bytes, first, vector_bytes, SIZE)
    return tile


@triton.jit
def widened(stored):
    """Return the stored weights as float32."""
    return (
        (stored.to(tl.int32) << 16).to(tl.float32, bitcast=True) if stored.dtype == tl.int16 else stored.to(tl.float32)
    )


@triton.jit
def narrowed(weights, stored):
    """Undo `widened`, for weights that are rounded already."""
    if stored.dtype == tl.int16:
        weights = weights.to(tl.int32, bitcast=True) >> 16
    return weights.to(stored.dtype)


@triton.jit
def rounded_like(stored, exact, indices, key):
    """Round to the stored dtype as `update.rounding.stochastic_round` does, and return float32."""
    if stored.dtype != tl.float32:
        # The hash overflows on purpose. In 64 bits it does so in Triton's debug mode too.
        words = (indices.to(tl.int64) + key).to(tl.int32)
        words = ((words ^ (words >> 15)).to(tl.int64) * _SECOND).to(tl.int32)
        words = ((words ^ (words >> 13)).to(tl.int64) * _THIRD).to(tl.int32)
        exact = stochastic_round(exact, words ^ (words >> 16), stored.dtype == tl.float16)
    return exact


@triton.jit
def stochastic_round(exact, words, HALF: tl.constexpr):
    """Round with these random bits, to float16 if HALF, else to bfloat16."""
    mask: tl.constexpr = 0x1FFF if HALF else 0xFFFF
    raw = exact.to(tl.int32, bitcast=True)
    random = words & mask
    rounded = ((raw + random) & ~mask).to(tl.float32, bitcast=True)
    if HALF:
        magnitude = tl.floor(tl.abs(exact) * 2.0**24 + random.to(tl.float32) * 2.0**-13) * 2.0**-24
        small = (magnitude.to(tl.int32, bitcast=True) | (raw & -(2**31))).to(tl.float32, bitcast=True)
        rounded = tl.where(tl.abs(exact) < 2.0**-14, small, rounded)
        rounded = rounded.to(tl.float16).to(tl.float32)  # infinite if too large
    return tl.where(tl.abs(exact) < float("inf"), rounded, exact)
