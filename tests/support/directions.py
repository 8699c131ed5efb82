"""Directions as dense tensors, and commits and weights to compare an update with."""

from __future__ import annotations

import copy

import torch
from torch import nn

from zoray.ledger.commits import Commit, make_commit
from zoray.model.replica import Replica
from zoray.spsa.directions import (
    Address,
    Bytes,
    Directions,
    ParamSpec,
    make_layout,
    trainable_parameters,
    unpack_signs,
)


def commit_of(step: int, coefficients: list[int], eta: float = 2.0**-16, decay: float = 1.0) -> Commit:
    return make_commit(step, eta, decay, 1.0, coefficients, bytes(32))


def directions_for(tensors: dict[str, torch.Tensor], run_seed: int = 0) -> Directions:
    return Directions(make_layout(tensors), run_seed)


def unpack_factors(packed: Bytes, spec: ParamSpec) -> tuple[torch.Tensor, torch.Tensor]:
    """The factors a (1, rows) and b (1, cols) of a matrix's direction, float32, from its bytes."""
    left = unpack_signs(packed[None, : spec.row_bytes], spec.rows)
    right = unpack_signs(packed[None, spec.row_bytes :], spec.cols)
    return torch.from_numpy(left).float(), torch.from_numpy(right).float()


def dense(directions: Directions, address: Address, spec: ParamSpec) -> torch.Tensor:
    """z of one parameter as a float32 tensor of the parameter's shape."""
    packed = directions.read([address], spec.offset, spec.end)[0]
    if not spec.factored:
        return torch.from_numpy(unpack_signs(packed, spec.cols)).float().view(spec.shape)
    left, right = unpack_factors(packed, spec)
    return (left.t() @ right).view(spec.shape)


def really_perturbed(model: nn.Module, replica: Replica, step: int, index: int, shift: float) -> nn.Module:
    """A copy of the model whose weights are theta + shift z."""
    twin = copy.deepcopy(model)
    parameters = trainable_parameters(twin)
    with torch.no_grad():
        for spec in replica.layout.specs:
            z = dense(replica.directions, (step, index), spec)
            parameters[spec.name].copy_(parameters[spec.name].float() + shift * z)
    return twin


def bits(tensor: torch.Tensor) -> torch.Tensor:
    """The bit pattern, so that -0.0 and NaN count."""
    return tensor.detach().clone().view({4: torch.int32, 2: torch.int16}[tensor.element_size()])
