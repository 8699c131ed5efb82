"""How a step's bytes are shared among the trained parameters, and how far a step moves each.

Both are decided once, from the base model, and recorded in the ledger's header. Steps are relative: a learning rate of
0.01 changes a parameter's weights by 1 % of their mean magnitude (RMS). So one rate suits models whose weights differ
tenfold in size.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch.nn import functional

from zoray.errors import ConfigError
from zoray.ledger.commits import BYTES_PER_SKETCH, MAX_SKETCH, Ranks
from zoray.model.forward.scaled import CHANGE
from zoray.shards.base import WeightStore, is_partitioned, own_part
from zoray.spsa.directions import ParamSpec, shape_of

if TYPE_CHECKING:
    from zoray.model.replica import Replica

_RECORD_BYTES = 256
"""Bytes of a commit besides its sketches: header, hash, pace, and a hybrid's coefficients and state."""

_USUAL_MAGNITUDE = 0.02
"""Magnitude that is assumed for a parameter that is all zeros. Transformers are initialized with it."""

_LORA_A_FACTOR = 10.0
"""Factor of the steps of LoRA's A. It acts through B, which starts at 0 and stays small."""

_NEW_TOKEN_FACTOR = 10.0
"""Factor of the steps of a new token's row, which must change by the whole size of a trained row."""

_SAMPLED_FROM = 1 << 18
"""Number of weights at and above which a sample gives a parameter's magnitude."""

_STRIDE = 61
"""Stride of that sample: a prime, so that it visits all columns."""


def plan_sketches(
    replica: Replica, bytes_per_step: int, without_sketch: Collection[str] = ()
) -> tuple[list[Ranks], list[float]]:
    """Return for each trained parameter the ranks of its sketch, and the RMS of eta C at a learning rate of 1.

    Args:
        without_sketch: Names of the parameters that get ranks of 0.

    Raises:
        ConfigError: The bytes are too few for this model.
    """
    specs = replica.layout.specs
    sketched = [spec for spec in specs if spec.name not in without_sketch]
    ranks = share_slopes(sketched, slopes_in(bytes_per_step, len(specs), len(sketched)))
    magnitudes = _magnitudes(replica)
    units = {spec.name: magnitudes[spec.name] / _gain(spec, ranks[spec.name]) for spec in sketched}
    rounded_units = [float(f"{units.get(spec.name, 0.0):.3g}") for spec in specs]
    return [ranks.get(spec.name, (0, 0)) for spec in specs], rounded_units


def slopes_in(bytes_per_step: int, trained: int, sketched: int) -> int:
    """Return the slopes that a commit has room for. Raise ConfigError unless each sketched parameter gets one."""
    overhead = _RECORD_BYTES + BYTES_PER_SKETCH * trained
    if bytes_per_step < overhead + sketched:
        what = f"{bytes_per_step} bytes are too few for the {trained} parameters that are trained."
        raise ConfigError(what, where="bytes_per_step", advice=f"Give at least {overhead + sketched}.")
    return bytes_per_step - overhead


def share_slopes(specs: Collection[ParamSpec], slopes: int) -> dict[str, Ranks]:
    """Divide the slopes into equal shares, each as square as possible.

    What a small parameter cannot use goes to the larger ones.
    """
    ranks = {}
    for done, spec in enumerate(sorted(specs, key=lambda spec: spec.numel)):
        share = min(slopes // (len(specs) - done), MAX_SKETCH)
        short = min(spec.rows, spec.cols, math.isqrt(share))
        long = min(max(spec.rows, spec.cols), share // short)
        ranks[spec.name] = (short, long) if spec.rows <= spec.cols else (long, short)
        slopes -= min(share, spec.numel)
    return ranks


def _gain(spec: ParamSpec, ranks: Ranks) -> float:
    """Return the RMS of A C B^T over that of C. A side whose rank is its length has the identity for a basis."""
    return math.sqrt(math.prod(rank for rank, side in zip(ranks, (spec.rows, spec.cols), strict=True) if rank < side))


def _magnitudes(replica: Replica) -> Mapping[str, float]:
    """Return what each trained parameter's steps are relative to.

    A step of LoRA's B changes the adapted matrix by as much as a step of that matrix itself would.
    """
    memory = replica.memory
    memory.free_copies()
    magnitudes = {parameter: _magnitude(memory, parameter) for parameter in memory.parameters.values()}
    layer: Any
    for layer in replica.model.modules():
        if "token_rows" in dict(layer.named_children()):
            magnitudes[layer.token_rows.change.weight] = _NEW_TOKEN_FACTOR * _magnitude(memory, layer.weight)
        if CHANGE in layer._parameters:
            magnitudes[layer._parameters[CHANGE]] = 1.0  # it is relative already
        for adapter, down in layer.lora_A.items() if hasattr(layer, "lora_A") else ():
            up = layer.lora_B[adapter].weight
            if down.weight in magnitudes and up in magnitudes:
                through = layer.scaling[adapter] * magnitudes[down.weight] * math.sqrt(layer.r[adapter])
                magnitudes[up] = _magnitude(memory, _adapted_weight(memory, layer, up.dtype)) / through
                magnitudes[down.weight] *= _LORA_A_FACTOR
    return {name: magnitudes[parameter] for name, parameter in memory.parameters.items()}


def _adapted_weight(memory: WeightStore, adapted: Any, dtype: torch.dtype) -> torch.Tensor:
    """Return the weight that a LoRA layer of `peft` adapts; of a quantized one, a sample of its columns."""
    layer = adapted.get_base_layer()
    weight = adapted.get_param() if hasattr(adapted, "get_param") else getattr(layer, "weight", None)
    if isinstance(weight, torch.Tensor) and weight.is_floating_point() and weight.element_size() > 1:
        return weight
    # Whatever its format, a linear layer's output for a unit vector is a column of its weight.
    inputs: Any = layer.in_features
    with torch.no_grad(), memory.held(list(layer.parameters())):
        device = next(iter(layer.state_dict().values())).device
        units = functional.one_hot(torch.arange(0, inputs, 1 + inputs // 64, device=device), inputs).to(dtype)
        return torch.sub(layer(units), layer(torch.zeros_like(units)))


def _magnitude(memory: WeightStore, tensor: torch.Tensor) -> float:
    """Return the mean absolute value.

    It is added up in integers, so it does not depend on how the tensor is sharded.
    """
    count = math.prod(shape_of(tensor))
    stride = _STRIDE if count >= _SAMPLED_FROM else 1
    values, start = own_part(tensor)
    sample = values[-start % stride :: stride].double().abs().mul(2.0**32).long()
    total = memory.total(int(sample.sum())) if is_partitioned(tensor) else int(sample.sum())
    return total / 2.0**32 / math.ceil(count / stride) or _USUAL_MAGNITUDE
