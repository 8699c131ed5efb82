"""Loads AWQ, GPTQ and FP8 checkpoints in plain torch, to find the bases of cores for a model that vLLM runs.

The weights stay quantised, and a layer dequantises its own each time it runs. That is slow, but it has a backward pass
and needs little more memory than the checkpoint. transformers would need `gptqmodel`, or dequantise the whole model.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

from zoray.config import RunConfig
from zoray.models.checks import require_weights
from zoray.models.load import blank_model
from zoray.models.source import find, quiet

_PARTS = ("qweight", "qzeros", "scales", "g_idx", "weight", "weight_scale", "weight_scale_inv")
"""The tensors that a quantised layer can have in a checkpoint."""

_AWQ_ORDER = [0, 4, 1, 5, 2, 6, 3, 7]
"""Where AWQ puts eight consecutive values within an int32."""


class QuantisedLinear(nn.Module):
    """A linear layer with a quantised weight.

    Args:
        layer: gives the shape and the bias.
        parts, scheme: see `dequantise`.
    """

    def __init__(self, layer: nn.Linear, parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> None:
        super().__init__()
        self.in_features, self.out_features, self.bias = layer.in_features, layer.out_features, layer.bias
        self._scheme = scheme
        for name, part in parts.items():
            self.register_buffer(name, part)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """The same as `nn.Linear`."""
        weight = dequantise(dict(self.named_buffers(recurse=False)), self._scheme)
        return functional.linear(x, weight.to(x.dtype), self.bias)


def can_dequantise(scheme: Mapping[str, Any]) -> bool:
    """Whether this module knows the format that a `quantization_config` describes."""
    method = scheme.get("quant_method")
    if method == "awq":
        return scheme.get("bits") == 4 and str(scheme.get("version", "gemm")).lower() == "gemm"
    if method == "gptq":
        layout = scheme.get("checkpoint_format", "gptq")
        return scheme.get("bits") in (4, 8) and layout == "gptq" and not scheme.get("dynamic")
    if method == "compressed-tensors":
        return scheme.get("format") == "float-quantized" and len(scheme["config_groups"]) == 1
    return method == "fp8"


def load_quantised(config: RunConfig) -> nn.Module:
    """The frozen model, on the CPU. Layers that transformers renames or fuses, such as experts, are dequantised once.

    Raises:
        ModelError: the checkpoint lacks weights.
    """
    blank: Any = blank_model(config)
    folder, scheme, dtype = _folder(config), blank.config.quantization_config, getattr(torch, config.dtype)
    tensors = _read_checkpoint(folder)
    del blank.config.quantization_config
    shapes = {name: each.weight.shape for name, each in blank.named_modules() if isinstance(each, nn.Linear)}
    keys = [key for key in tensors if key.endswith((".qweight", ".weight_scale", ".weight_scale_inv"))]
    quantised = {}
    for name in (key.rpartition(".")[0] for key in keys):
        parts = {part: tensors.pop(f"{name}.{part}") for part in _PARTS if f"{name}.{part}" in tensors}
        if name in shapes:
            quantised[name] = parts
            tensors[f"{name}.weight"] = torch.zeros((), dtype=dtype).expand(shapes[name])  # takes no memory
        else:
            tensors[f"{name}.weight"] = dequantise(parts, scheme).to(dtype)
    with quiet():
        model, report = type(blank).from_pretrained(
            None, config=blank.config, state_dict=tensors, dtype=dtype, output_loading_info=True
        )
    require_weights(config, model, sorted(report["missing_keys"]))
    with suppress(OSError):  # the file is optional; it names the tokens that end an answer
        model.generation_config = model.generation_config.from_pretrained(folder)
    for name, parts in quantised.items():
        model.set_submodule(name, QuantisedLinear(model.get_submodule(name), parts, scheme))
    frozen: nn.Module = model.requires_grad_(False)
    return frozen


def dequantise(parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> torch.Tensor:
    """A layer's weight (out, in) in float32, from its tensors in the checkpoint and the `quantization_config`."""
    if "qweight" not in parts:
        return _dequantise_fp8(parts, scheme)
    if scheme["quant_method"] == "awq":
        values, zeros = (_unpack(parts[name], 4, _AWQ_ORDER) for name in ("qweight", "qzeros"))
    else:
        bits = scheme["bits"]
        values = _unpack(parts["qweight"].t(), bits).t()
        zeros = (_unpack(parts["qzeros"], bits) + 1) % 2**bits  # GPTQ stores each zero point minus 1
    group = parts.get("g_idx", torch.arange(len(values), device=values.device) * len(zeros) // len(values))
    return parts["scales"].float()[group].mul_(values - zeros[group]).t()


def _dequantise_fp8(parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> torch.Tensor:
    """FP8 has a scale for the whole matrix, for each row, or for each block. The last blocks may be smaller."""
    (rows, columns), scale = parts["weight"].shape, parts.get("weight_scale_inv", parts.get("weight_scale"))
    assert scale is not None
    scale = scale.float() if scale.dim() == 2 else scale.float().reshape(-1, 1)
    blocks = [group["weights"].get("block_structure") for group in scheme.get("config_groups", {}).values()]
    block = next(filter(None, [scheme.get("weight_block_size"), *blocks]), None)
    height, width = block or (rows // len(scale), columns // scale.shape[1])
    return parts["weight"].float() * scale.repeat_interleave(height, 0).repeat_interleave(width, 1)[:rows, :columns]


def _unpack(packed: torch.Tensor, bits: int, order: list[int] | None = None) -> torch.Tensor:
    """The values of `bits` bits in a matrix of int32. Each row becomes 32 / bits times as long."""
    shifts = bits * packed.new_tensor(order or range(32 // bits))
    return (packed[..., None] >> shifts).bitwise_and_(2**bits - 1).flatten(1)


def _folder(config: RunConfig) -> Path:
    """The model's folder. A model of the hub is downloaded into the cache that vLLM uses too."""
    source, files = find(config), ["*.safetensors", "*.json"]
    if Path(name := source["pretrained_model_name_or_path"]).is_dir():
        return Path(name)
    return Path(snapshot_download(name, allow_patterns=files, local_files_only=source["local_files_only"]))


def _read_checkpoint(folder: Path) -> dict[str, torch.Tensor]:
    files, index = set(folder.glob("*.safetensors")), folder / "model.safetensors.index.json"
    if index.exists():
        files = {folder / file for file in json.loads(index.read_text())["weight_map"].values()}
    return {key: tensor for file in sorted(files) for key, tensor in load_file(file).items()}
