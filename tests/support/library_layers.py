"""Writes library_layers.safetensors: layers that each format's own library has packed, and what it dequantizes.

    pip install --no-deps --target LIBRARIES auto-gptq==0.7.1 autoawq==0.2.7.post3 compressed-tensors==0.12.2
    python -m tests.support.library_layers LIBRARIES

These versions do not run beside today's transformers, so the tests read the file.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from safetensors.torch import save_file
from torch import nn

FILE = Path(__file__).with_suffix(".safetensors")
INPUTS = 64
OUTPUTS = 32

Layer = tuple[dict[str, Any], dict[str, torch.Tensor]]
"""A `quantization_config`, and the stored tensors with the `expected` weight."""


def _random(bits: int, size: int, is_reordered: bool) -> tuple[nn.Linear, torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return a layer that can be quantized, its scales and zero points (out, groups), and the group of each input."""
    groups = (torch.randperm(INPUTS) if is_reordered else torch.arange(INPUTS)) // size
    scales = (0.01 + 0.01 * torch.rand(OUTPUTS, int(groups.max()) + 1)).half()
    zeros = torch.randint(1, 2**bits, scales.shape).half()
    layer = nn.Linear(INPUTS, OUTPUTS, bias=False)
    layer.weight.data = (torch.randint(2**bits, (OUTPUTS, INPUTS)) - zeros[:, groups]) * scales[:, groups]
    return layer, scales, zeros, groups.int()


def _gptq(bits: int, size: int, is_reordered: bool) -> Layer:
    from auto_gptq.nn_modules.qlinear.qlinear_cuda import QuantLinear

    layer = QuantLinear(bits, size, INPUTS, OUTPUTS, bias=False)
    layer.pack(*_random(bits, layer.group_size, is_reordered))
    scheme = {"quant_method": "gptq", "bits": bits, "group_size": size, "desc_act": is_reordered}
    return scheme, {**layer.state_dict(), "expected": layer(torch.eye(INPUTS).half()).t()}


def _awq() -> Layer:
    from awq.modules.linear.gemm import WQLinear_GEMM
    from awq.utils.packing_utils import dequantize_gemm

    plain, scales, zeros, _ = _random(4, 16, is_reordered=False)
    layer = WQLinear_GEMM.from_linear(plain, 4, 16, scales=scales.t(), zeros=zeros.t())
    expected = dequantize_gemm(layer.qweight, layer.qzeros, layer.scales, 4, 16).t()
    return {"quant_method": "awq", "bits": 4, "group_size": 16}, {**layer.state_dict(), "expected": expected}


def _reordered(bits: int, is_symmetric: bool) -> Layer:
    from compressed_tensors.compressors.quantized_compressors import pack_quantized
    from compressed_tensors.quantization import QuantizationArgs, dequantize

    keys = {"num_bits": bits, "group_size": 16, "symmetric": is_symmetric, "actorder": "group"}
    plain, scales, zeros, groups = _random(bits, 16, is_reordered=True)
    signed = None if is_symmetric else (zeros - 2 ** (bits - 1)).to(torch.int8)
    compressor = pack_quantized.PackedQuantizationCompressor()
    stored = compressor.compress_weight(plain.weight.data, scales, QuantizationArgs(**keys), signed, groups)
    codes = pack_quantized.unpack_from_int32(stored["weight_packed"], bits, stored["weight_shape"])
    expected = dequantize(codes, scales, signed, g_idx=groups)
    scheme = {"quant_method": "compressed-tensors", "config_groups": {"all": {"weights": keys}}}
    return scheme, {**stored, "weight_scale": scales, "weight_g_idx": groups, "expected": expected}


def main(libraries: str) -> None:
    import transformers.pytorch_utils  # noqa: F401 (AutoGPTQ expects it to be imported)

    sys.path.insert(0, libraries)
    for name in ("auto_gptq", "awq"):  # their __init__.py import what transformers no longer has
        sys.modules[name] = ModuleType(name)
        sys.modules[name].__path__ = [f"{libraries}/{name}"]
    torch.manual_seed(0)
    layers = {f"gptq in {bits} bits": _gptq(bits, 16, is_reordered=False) for bits in (2, 3, 4, 8)} | {
        "gptq reordered": _gptq(4, 16, is_reordered=True),
        "gptq by row": _gptq(4, -1, is_reordered=False),
        "gptq with a short last group": _gptq(4, 48, is_reordered=False),
        "awq": _awq(),
        "actorder in 8 bits": _reordered(8, is_symmetric=True),
        "actorder with zero points": _reordered(4, is_symmetric=False),
    }
    tensors = {f"{name}.{key}": part.contiguous() for name, (_, parts) in layers.items() for key, part in parts.items()}
    save_file(tensors, FILE, {name: json.dumps(scheme) for name, (scheme, _) in layers.items()})


if __name__ == "__main__":
    main(sys.argv[1])
