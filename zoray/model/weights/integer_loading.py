"""Loads a checkpoint of `integer_formats` into the architecture's own layers, which keep it packed.

transformers would need gptqmodel for GPTQ and AWQ, whose layers keep their codes in buffers, which no weight store
moves. compressed-tensors no longer reads reordered groups.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray.errors import ModelError
from zoray.model.forward.modules import is_conv1d, linear_shape
from zoray.model.forward.packed_weights import mark_packed
from zoray.model.weights.experts import adapts_experts
from zoray.model.weights.integer_formats import PARTS, IntegerFormat, StoredMatrix, gptqmodel_version
from zoray.model.weights.schemes import avoids_misreading, integer_scheme, refuse_misreading
from zoray.model.weights.stored_tensors import Places, rewriting
from zoray.schema.replica_keys import ModelKeys
from zoray.shards.blocks import listed_modules

_STACKING = ([("MergeModulelist", 0)], [("MergeModulelist", 0), ("Concatenate", 1)])
"""The conversions, with their dimensions, that only put the matrices of experts one after another."""


@contextmanager
def reading_integers(config: ModelKeys, settings: Any) -> Iterator[None]:
    """Let `from_pretrained` load the checkpoint during the block, as if the model's `settings` named no format."""
    for section in (settings, settings.get_text_config()):
        vars(section).pop("quantization_config", None)
    with rewriting(partial(_rewrite, config)):
        yield


@dataclass
class _Pending:
    """A stored tensor that is made when transformers reads it, and so can go to its place before the next is.

    Its `shape` and `dtype` are those of the dequantized matrix.
    """

    packing: IntegerFormat
    matrices: Sequence[StoredMatrix]
    stays_packed: bool

    @property
    def shape(self) -> tuple[int, ...]:
        return self.packing.shape

    @property
    def dtype(self) -> torch.dtype:
        return self.packing.dtype

    def __getitem__(self, index: Any) -> torch.Tensor:
        packed = self.packing.pack(self.matrices)
        return (packed if self.stays_packed else self.packing.unpack(packed).contiguous())[index]


def _rewrite(config: ModelKeys, places: Places, tensors: dict[str, Any]) -> None:
    """Replace the tensors of each quantized layer by one weight. The head, and what is rearranged, is dequantized."""
    model = places.model
    dtype = getattr(torch, config.dtype)
    matrices = _take_matrices(config, tensors)
    sources: dict[str | None, list[str]] = defaultdict(list)
    for stored in [*matrices, *tensors]:
        sources[places.find(stored)[0]].append(stored)
    in_blocks = {module for block in listed_modules(model) for module in block.modules()}
    in_float32 = model._get_dtype_plan(dtype)
    may_pack_experts = not adapts_experts(config, model)
    for target, names in sources.items():
        path, _, name = (target or "").rpartition(".")
        module = model.get_submodule(path)
        # `peft` takes the size of a Conv1D from its weight.
        may_pack = module in in_blocks and not is_conv1d(module) and (may_pack_experts or linear_shape(module))
        is_widened = any(re.search(pattern, f"{path}.{name}") for pattern in in_float32)
        if may_pack and not is_widened and matrices.keys() >= set(names) and (order := _stacked(places, names)):
            own = [matrices[stored] for stored in order]
            shape = tuple(module.get_parameter(name).shape)
            packing = IntegerFormat(tuple(matrix.layout for matrix in own), shape, dtype)
            if not _has_shape(packing):
                raise _damaged(config, path, "it has another shape than config.json says")
            _make_room(module, name, packing)
            tensors[order[0] if len(shape) == 2 else f"{path}.{name}"] = _Pending(packing, own, stays_packed=True)
            continue
        for stored in matrices.keys() & names:
            layout = matrices[stored].layout
            packing = IntegerFormat((layout,), (layout.rows, layout.columns), dtype, is_conv1d(module))
            tensors[stored] = _Pending(packing, [matrices[stored]], stays_packed=False)
    for stored in sources[None]:
        # AutoGPTQ gives each layer a bias, of zeros where the architecture has none.
        if stored.removesuffix("bias") + "weight" in matrices and not tensors[stored][...].any():
            del tensors[stored]


def _take_matrices(config: ModelKeys, tensors: dict[str, Any]) -> dict[str, StoredMatrix]:
    """Remove the tensors of the quantized layers. Return those, by the names that their plain weights would have."""
    scheme = integer_scheme(config)
    matrices = {}
    by_field = {}  # as AutoGPTQ would have meant them
    for layer, _, codes in [name.rpartition(".") for name in tensors]:
        if codes in PARTS:
            names = [part for part in (codes, *PARTS[codes]) if f"{layer}.{part}" in tensors]
            parts: Mapping[str, torch.Tensor] = {part: tensors.pop(f"{layer}.{part}")[...] for part in names}
            try:
                matrices[f"{layer}.weight"] = StoredMatrix(parts, scheme)
                if gptqmodel_version(scheme) is not None:
                    by_field[f"{layer}.weight"] = StoredMatrix(parts, scheme | {"meta": None})
            except (KeyError, ValueError) as error:
                raise _damaged(config, layer, f"it lacks {error}" if type(error) is KeyError else str(error)) from error
    for name in tensors:
        if name.endswith((".scales", ".weight_scale")):
            raise _damaged(config, name, "these scales belong to no codes")
    differs = any(not matrix.zero_points().equal(matrices[name].zero_points()) for name, matrix in by_field.items())
    if differs and not avoids_misreading(config, "the zero points of GPTQModel are read as those of AutoGPTQ"):
        return by_field
    if shifted := next((name for name, matrix in matrices.items() if matrix.contradicts_symmetry()), None):
        advice = "In a copy of the model, correct checkpoint_format (gptq or gptq_v2), or name another checkpoint."
        refuse_misreading(config, f"config.json says `sym`, but the zero points of {shifted} are off center", advice)
    return matrices


def _stacked(places: Places, names: list[str]) -> list[str]:
    """Return the stored matrices of a parameter in the order of its rows, or none if transformers rearranges them."""
    patterns = {name: places.find(name)[1] for name in names}
    converter: Any = next((entry for entry in places.converters if patterns[names[0]] in entry.source_patterns), None)
    if converter is None:
        return names
    if [(type(step).__name__, getattr(step, "dim", None)) for step in converter.operations] not in _STACKING:
        return []

    def position(name: str) -> tuple[list[int], int]:
        numbers = [int(part) for part in name.split(".") if part.isdigit()]
        return numbers, converter.source_patterns.index(patterns[name])

    return sorted(names, key=position)


def _has_shape(packing: IntegerFormat) -> bool:
    """Return whether the matrices make up the parameter."""
    *outer, columns = packing.shape
    rows = sum(layout.rows for layout in packing.layouts)
    return rows == math.prod(outer) and all(layout.columns == columns for layout in packing.layouts)


def _make_room(module: nn.Module, name: str, packing: IntegerFormat) -> None:
    """Give a meta-device module a packed parameter in place of its own."""
    empty = torch.empty(sum(packing.sizes), dtype=torch.int8, device="meta")
    module.register_parameter(name, nn.Parameter(empty, requires_grad=False))
    mark_packed(module, name, packing)
    vars(module)["compute_dtype"] = packing.dtype  # `peft` gives it to the adapters


def _damaged(config: ModelKeys, name: str, fault: str) -> ModelError:
    what = f"{name} in the quantized checkpoint {config.model} cannot be read: {fault}."
    return ModelError(what, where="model", advice="Download the model again, or name another checkpoint of it.")
