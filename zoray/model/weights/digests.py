"""Checksums of a loaded model's weights, trained or frozen, by which replicas tell that they have the same base."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import torch
import xxhash
from torch import nn

from zoray.model.weights.bnb import portable_state
from zoray.shards.base import WeightStore, holds_buffers, is_partitioned, own_part
from zoray.spsa.update.digest import base_tensor_digest
from zoray.system.progress import Ticker, share_line


def base_digest(model: nn.Module, by_index: bool = True) -> int:
    """Return the digest (checksum) of a model's parameters and persistent buffers.

    For a sharded model, return the digest of this process's shards; those of all processes add up modulo 2^64. It reads
    the weights in memory and not their files, so that it also covers changes after loading.
    """
    return sum(digest for _, digest in _base_digests(model, by_index))


def digests_by_owner(model: nn.Module, memory: WeightStore, by_index: bool) -> Counter[int | None]:
    """Return the terms of a pipeline's `base_digest` by the rank that holds the weights; None stands for all ranks."""
    owners = {name: memory.owner_of(module) for name, module in model.named_modules(remove_duplicate=False)}
    by_owner = Counter[int | None]()
    for name, digest in _base_digests(model, by_index):
        while name not in owners:
            name = name.rpartition(".")[0]
        by_owner[owners[name]] += digest
    return by_owner


def _base_digests(model: nn.Module, by_index: bool) -> Iterator[tuple[str, int]]:
    tensors = list(_base_tensors(model))
    ticker = Ticker()
    for number, (name, tensor) in enumerate(tensors, start=1):
        yield name, base_tensor_digest(name, *own_part(tensor), by_index)
        ticker.say("{}", share_line("hashing the weights", number / len(tensors)))


def base_checksum(model: nn.Module) -> str:
    """Return a hash (hex) of the tensors that `base_digest` reads. On a CPU it takes a twentieth of the time.

    Return "" for weights on a GPU, where `base_digest` is fast, and for sharded weights, whose hashes cannot be added.
    """
    checksum = xxhash.xxh3_128()
    for name, tensor in _base_tensors(model):
        values = own_part(tensor).values
        if is_partitioned(tensor) or values.device.type != "cpu":
            return ""
        checksum.update(f"{name} {values.dtype} {values.numel()}\n".encode())
        checksum.update(values.detach().reshape(-1).contiguous().view(torch.uint8).numpy().data)
    return checksum.hexdigest()


def _base_tensors(model: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    state = portable_state(model)
    with_buffers = holds_buffers(state.values())
    for name, tensor in state.items():
        if (with_buffers or is_partitioned(tensor)) and not tensor.is_meta:
            yield name, tensor
