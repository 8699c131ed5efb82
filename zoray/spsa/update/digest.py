"""A digest of weights that adds up over shards and sees every bit.

digest = sum of bits(w_i) * r_i mod 2^64, where r_i is an *odd* hash of (parameter name, flat index). Flipping bit b of
one element changes the sum by +-2^b r_i, which is never 0 modulo 2^64 because r_i is odd and b < 32.
"""

from __future__ import annotations

import hashlib
import math
import struct
from collections.abc import Mapping
from ctypes import c_int64
from functools import cache

import torch

from zoray.system import pulse

_CHUNK = 1 << 15
"""Elements that a CPU thread hashes at a time: they fit into its cache, and torch gives a thread no fewer."""

_CHUNK_ON_GPU = 1 << 20

_ROW = 4096

_INDEX_MULTIPLIER = 0x9E3779B97F4A7C15
_MIX_MULTIPLIER = 0xBF58476D1CE4E5B9
_INTEGER_VIEW = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def tensor_digest(name: str, values: torch.Tensor, start: int = 0) -> int:
    """Return the digest of a parameter's elements from flat index `start` on. They have 1, 2, 4 or 8 bytes each."""
    pulse.advance()
    key = int.from_bytes(hashlib.blake2s(name.encode(), digest_size=8).digest(), "little")
    flat = values.detach().reshape(-1).view(_INTEGER_VIEW[values.element_size()])
    chunk = _CHUNK * torch.get_num_threads() if flat.device.type == "cpu" else _CHUNK_ON_GPU
    total = torch.zeros((), dtype=torch.int64, device=flat.device)  # on the device, so that a GPU is waited for once
    index = torch.arange(min(chunk, flat.numel()), dtype=torch.int64, device=flat.device)
    index.mul_(c_int64(_INDEX_MULTIPLIER).value)
    odd = torch.empty_like(index)
    scratch = torch.empty_like(index)  # new tensors for each chunk would push these out of the cache
    for begin in range(0, flat.numel(), chunk):
        bits = flat[begin : begin + chunk]
        if bits.numel() < index.numel():
            index, odd, scratch = (buffer[: bits.numel()] for buffer in (index, odd, scratch))
        torch.add(index, c_int64((start + begin) * _INDEX_MULTIPLIER + key).value, out=odd)
        odd.bitwise_xor_(torch.bitwise_right_shift(odd, 29, out=scratch)).mul_(c_int64(_MIX_MULTIPLIER).value)
        odd.bitwise_xor_(torch.bitwise_right_shift(odd, 32, out=scratch)).bitwise_or_(1)
        total += odd.mul_(scratch.copy_(bits)).sum()
    return int(total) % 2**64


def base_tensor_digest(name: str, values: torch.Tensor, start: int, by_index: bool = False) -> int:
    """Return a tensor's share in the digest of the base model that a run records. See `tensor_digest`.

    Hashing the index of each weight takes longer than loading it. So without `by_index`, r_i is the product of
    two odd hashes: one of the name and i // 4096, and one of i % 4096 from a table.
    """
    if by_index:
        return tensor_digest(name, values, start)
    flat = values.detach().reshape(-1).view(_INTEGER_VIEW[values.element_size()])
    first_row, offset = divmod(start, _ROW)
    factors = _column_factors(flat.device)
    sums = factors.new_empty(math.ceil((offset + len(flat)) / _ROW))
    chunk = 2 * _CHUNK * torch.get_num_threads() if flat.device.type == "cpu" else _CHUNK_ON_GPU
    buffer = factors.new_empty(min(chunk, len(sums) * _ROW))
    for number, of_chunk in enumerate(torch.split(sums, chunk // _ROW)):
        begin = number * chunk - offset
        bits = flat[max(0, begin) : begin + chunk]
        rows = buffer[: len(of_chunk) * _ROW]
        if len(bits) < len(rows):  # a shard may begin and end within a row
            rows.zero_()
        rows.narrow(0, max(0, -begin), len(bits)).copy_(bits)
        torch.sum(rows.view(-1, _ROW).mul_(factors), 1, out=of_chunk)
    return tensor_digest(name, sums, first_row)


@cache
def _column_factors(device: torch.device) -> torch.Tensor:
    hashes = struct.unpack(f"<{_ROW}q", hashlib.shake_128(b"zoray").digest(8 * _ROW))
    return torch.tensor([value | 1 for value in hashes], dtype=torch.int64, device=device)


def moments_digest(moments: Mapping[str, torch.Tensor]) -> int:
    """Return a digest of moments, which is added to that of the weights."""
    return sum(tensor_digest(f"moment {name}", values) for name, values in moments.items())
