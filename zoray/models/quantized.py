"""Loads AWQ, GPTQ and FP8 checkpoints in plain torch. The bases of subspace adapters need gradients.

Each layer dequantizes its weight on every forward pass. That is slow, but needs little more memory than the checkpoint.
transformers would need `gptqmodel`, or dequantize the whole model. `scheme` is the checkpoint's `quantization_config`.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from zoray.models.checkpoint import meta_model, read_checkpoint
from zoray.models.checks import require_weights
from zoray.models.source import local_folder, quiet
from zoray.schema import RunConfig

_PARTS = (
    "qweight", "qzeros", "scales", "g_idx", "weight", "weight_scale", "weight_scale_inv",
    "weight_packed", "weight_zero_point", "weight_g_idx",
)  # fmt: skip
"""The tensors that a quantized layer can have in a checkpoint."""

_AWQ_ORDER = [0, 4, 1, 5, 2, 6, 3, 7]
"""AWQ puts value i into nibble `_AWQ_ORDER[i]` of an int32."""


class QuantizedLinear(nn.Module):
    """A linear layer with the shape and the bias of `layer`, and a quantized weight (see `dequantize`)."""

    def __init__(self, layer: nn.Linear, parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> None:
        super().__init__()
        self.in_features, self.out_features, self.bias = layer.in_features, layer.out_features, layer.bias
        self._scheme = scheme
        for name, part in parts.items():
            self.register_buffer(name, part)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """The same as `nn.Linear`."""
        weight = dequantize(dict(self.named_buffers(recurse=False)), self._scheme)
        return functional.linear(x, weight.to(x.dtype), self.bias)


def can_dequantize(scheme: Mapping[str, Any]) -> bool:
    """Whether this module knows the format."""
    method = scheme.get("quant_method")
    if method == "awq":
        return scheme.get("bits") == 4 and str(scheme.get("version", "gemm")).lower() == "gemm"
    if method == "gptq":
        layout = scheme.get("checkpoint_format", "gptq")
        return scheme.get("bits") in (4, 8) and layout == "gptq" and not scheme.get("dynamic")
    if method == "compressed-tensors":
        plain = len(scheme.get("config_groups") or {}) == 1 and not scheme.get("transform_config")
        known = scheme.get("format") in ("float-quantized", "pack-quantized")
        return plain and known and _weight_settings(scheme)["num_bits"] in (4, 8)
    return method == "fp8"


def load_quantized(config: RunConfig) -> nn.Module:
    """The frozen model, on the CPU. Experts are dequantized on loading, because transformers fuses them.

    Raises:
        ModelError: the checkpoint lacks weights.
    """
    blank: Any = meta_model(config)
    folder, scheme, dtype = local_folder(config), blank.config.quantization_config, getattr(torch, config.dtype)
    tensors = read_checkpoint(folder)
    del blank.config.quantization_config
    quantized = {}  # by the address of a placeholder, because transformers may rename the layer
    for key in [key for key in tensors if key.endswith((".qweight", ".weight_scale", ".weight_scale_inv"))]:
        name = key.rpartition(".")[0]
        parts = {part: tensors.pop(f"{name}.{part}") for part in _PARTS if f"{name}.{part}" in tensors}
        if ".experts." in name:
            weight = dequantize(parts, scheme).to(dtype)
        else:
            shape = dequantize({part: each.to("meta") for part, each in parts.items()}, scheme).shape
            weight = torch.tensor(torch.nan, dtype=dtype).expand(shape)  # takes no memory; NaN exposes any use
            quantized[weight.data_ptr()] = parts
        tensors[f"{name}.weight"] = weight
    with quiet():
        model, report = type(blank).from_pretrained(
            None, config=blank.config, state_dict={**tensors}, dtype=dtype, output_loading_info=True
        )
    require_weights(config, model, sorted(report["missing_keys"]))
    with suppress(OSError):  # the file is optional; it names the tokens that end an answer
        model.generation_config = model.generation_config.from_pretrained(folder)
    for name, layer in list(model.named_modules()):
        if isinstance(layer, nn.Linear) and layer.weight.data_ptr() in quantized:
            model.set_submodule(name, QuantizedLinear(layer, quantized[layer.weight.data_ptr()], scheme))
    frozen: nn.Module = model.requires_grad_(False)
    return frozen


def dequantize(parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> torch.Tensor:
    """A layer's weight (out, in) in float32, from its tensors in the checkpoint."""
    if "weight" in parts:
        return _dequantize_fp8(parts, scheme)
    # values are (in, out); scales and zeros are (groups, out).
    if scheme["quant_method"] == "awq":
        values, zeros = (_unpack(parts[name], 4, _AWQ_ORDER) for name in ("qweight", "qzeros"))
        scales = parts["scales"]
    elif scheme["quant_method"] == "gptq":
        values, scales = _unpack(parts["qweight"].t(), bits := scheme["bits"]).t(), parts["scales"]
        zeros = (_unpack(parts["qzeros"], bits) + 1) % 2**bits  # GPTQ stores each zero point minus 1
    else:
        bits, packed = _weight_settings(scheme)["num_bits"], parts.get("weight_zero_point")
        values, scales = _unpack(parts["weight_packed"], bits).t(), parts["weight_scale"].t()
        zeros = values.new_full(scales.shape, 2 ** (bits - 1)) if packed is None else _unpack(packed.t(), bits)
    in_order = torch.arange(len(values), device=values.device) * len(zeros) // len(values)
    group = parts.get("g_idx", parts.get("weight_g_idx", in_order))
    return scales.float()[group].mul_(values - zeros[group]).t()


def _dequantize_fp8(parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> torch.Tensor:
    """FP8 has a scale for the whole matrix, for each row, or for each block. The last blocks may be smaller."""
    (rows, columns), scale = parts["weight"].shape, parts.get("weight_scale_inv", parts.get("weight_scale"))
    assert scale is not None
    scale = scale.float() if scale.dim() == 2 else scale.float().reshape(-1, 1)
    block = scheme.get("weight_block_size") or _weight_settings(scheme).get("block_structure")
    height, width = block or (rows // len(scale), columns // scale.shape[1])
    return parts["weight"].float() * scale.repeat_interleave(height, 0).repeat_interleave(width, 1)[:rows, :columns]


def _weight_settings(scheme: Mapping[str, Any]) -> dict[str, Any]:
    """How compressed-tensors has quantized the weights; empty for other formats."""
    return next((group["weights"] for group in scheme.get("config_groups", {}).values()), {})


def _unpack(packed: torch.Tensor, bits: int, order: list[int] | None = None) -> torch.Tensor:
    """Unpack int32 (rows, n) into (rows, n * 32 / bits)."""
    shifts = bits * packed.new_tensor(order or range(32 // bits))
    return (packed[..., None] >> shifts).bitwise_and_(2**bits - 1).flatten(1)
