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

from zoray.model.weights.checkpoint import meta_model, read_checkpoint
from zoray.model.weights.checks import require_weights
from zoray.model.weights.hub_kernels import from_pretrained
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import local_folder
from zoray.schema.replica_keys import ModelKeys

_PARTS = (
    "qweight",
    "qzeros",
    "scales",
    "g_idx",
    "weight",
    "weight_scale",
    "weight_scale_inv",
    "weight_packed",
    "weight_zero_point",
    "weight_g_idx",
)
"""The tensors that a quantized layer can have in a checkpoint."""

_AWQ_ORDER = [0, 4, 1, 5, 2, 6, 3, 7]
"""The nibble of an int32 into which AWQ puts each of eight values."""


class QuantizedLinear(nn.Module):
    """A linear layer with the shape and the bias of `layer`, and a quantized weight (see `dequantize`)."""

    def __init__(self, layer: nn.Linear, parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> None:
        super().__init__()
        self.in_features = layer.in_features
        self.out_features = layer.out_features
        self.bias = layer.bias
        self._scheme = scheme
        for name, part in parts.items():
            self.register_buffer(name, part)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        weight = dequantize(dict(self.named_buffers(recurse=False)), self._scheme)
        return functional.linear(x, weight.to(x.dtype), self.bias)


def can_dequantize(scheme: Mapping[str, Any]) -> bool:
    """Return whether this module knows the format."""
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


def load_quantized(config: ModelKeys) -> nn.Module:
    """Load the frozen model, on the CPU. Experts are dequantized on loading, because transformers fuses them.

    Raises:
        ModelError: The checkpoint lacks weights.
    """
    skeleton: Any = meta_model(config)
    scheme = skeleton.config.quantization_config
    del skeleton.config.quantization_config  # or transformers would look for its own quantizer
    folder = local_folder(config)
    dtype = getattr(torch, config.dtype)
    tensors = read_checkpoint(folder)
    parts_by_address = _replace_quantized_tensors(tensors, scheme, dtype)
    with quiet():
        model, report = from_pretrained(
            type(skeleton),
            None,
            config=skeleton.config,
            state_dict={**tensors},
            dtype=dtype,
            output_loading_info=True,
        )
    require_weights(config, model, sorted(report["missing_keys"]))
    with suppress(OSError):  # the file is optional; it names the EOS tokens
        model.generation_config = model.generation_config.from_pretrained(folder)
    for name, layer in list(model.named_modules()):
        if isinstance(layer, nn.Linear) and layer.weight.data_ptr() in parts_by_address:
            model.set_submodule(name, QuantizedLinear(layer, parts_by_address[layer.weight.data_ptr()], scheme))
    frozen: nn.Module = model.requires_grad_(False)
    return frozen


def _replace_quantized_tensors(
    tensors: dict[str, torch.Tensor], scheme: Mapping[str, Any], dtype: torch.dtype
) -> dict[int, dict[str, torch.Tensor]]:
    """Give each quantized layer in `tensors` a plain `weight`: an expert its real one, any other a placeholder.

    Returns:
        The quantized tensors of each placeholder, by its address. Names would not do: transformers may rename a layer.
    """
    parts_by_address = {}
    markers = (".qweight", ".weight_scale", ".weight_scale_inv")
    layer_names = [key.rpartition(".")[0] for key in tensors if key.endswith(markers)]
    for name in layer_names:
        parts = {part: tensors.pop(f"{name}.{part}") for part in _PARTS if f"{name}.{part}" in tensors}
        if ".experts." in name:
            weight = dequantize(parts, scheme).to(dtype)
        else:
            shape = dequantize({part: tensor.to("meta") for part, tensor in parts.items()}, scheme).shape
            weight = torch.tensor(torch.nan, dtype=dtype).expand(shape)  # takes no memory; NaN exposes any use
            parts_by_address[weight.data_ptr()] = parts
        tensors[f"{name}.weight"] = weight
    return parts_by_address


def dequantize(parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> torch.Tensor:
    """Return a layer's weight (out, in) in float32, from its tensors in the checkpoint."""
    if "weight" in parts:
        return _dequantize_fp8(parts, scheme)
    # values are (in, out); scales and zeros are (groups, out).
    if scheme["quant_method"] == "awq":
        values = _unpack(parts["qweight"], 4, _AWQ_ORDER)
        zeros = _unpack(parts["qzeros"], 4, _AWQ_ORDER)
        scales = parts["scales"]
    elif scheme["quant_method"] == "gptq":
        bits = scheme["bits"]
        values = _unpack(parts["qweight"].t(), bits).t()
        zeros = (_unpack(parts["qzeros"], bits) + 1) % 2**bits  # GPTQ stores each zero point minus 1
        scales = parts["scales"]
    else:  # compressed-tensors
        bits = _weight_settings(scheme)["num_bits"]
        values = _unpack(parts["weight_packed"], bits).t()
        scales = parts["weight_scale"].t()
        if "weight_zero_point" in parts:
            zeros = _unpack(parts["weight_zero_point"].t(), bits)
        else:
            zeros = values.new_full(scales.shape, 2 ** (bits - 1))
    # The group of each input. Groups are consecutive, unless the checkpoint has reordered them (act-order).
    consecutive = torch.arange(len(values), device=values.device) * len(zeros) // len(values)
    group = parts.get("g_idx", parts.get("weight_g_idx", consecutive))
    return scales.float()[group].mul_(values - zeros[group]).t()


def _dequantize_fp8(parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> torch.Tensor:
    """Dequantize FP8, which has a scale for the matrix, each row, or each block. Last blocks may be smaller."""
    rows, columns = parts["weight"].shape
    scale = parts.get("weight_scale_inv", parts.get("weight_scale"))
    assert scale is not None
    scale = scale.float() if scale.dim() == 2 else scale.float().reshape(-1, 1)
    block = scheme.get("weight_block_size") or _weight_settings(scheme).get("block_structure")
    height, width = block or (rows // len(scale), columns // scale.shape[1])
    return parts["weight"].float() * scale.repeat_interleave(height, 0).repeat_interleave(width, 1)[:rows, :columns]


def _weight_settings(scheme: Mapping[str, Any]) -> dict[str, Any]:
    """Return how compressed-tensors has quantized the weights, or empty for other formats."""
    return next((group["weights"] for group in scheme.get("config_groups", {}).values()), {})


def _unpack(packed: torch.Tensor, bits: int, order: list[int] | None = None) -> torch.Tensor:
    """Unpack int32 (rows, n) into (rows, n * 32 / bits)."""
    shifts = bits * packed.new_tensor(order or range(32 // bits))
    return (packed[..., None] >> shifts).bitwise_and_(2**bits - 1).flatten(1)
