"""Tiny checkpoints in GPTQ, AWQ and reordered groups, whose libraries cannot be installed beside the tests."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

_GROUP = 8
_REORDERED = {"num_bits": 4, "strategy": "group", "group_size": _GROUP, "symmetric": False, "actorder": "group"}
SCHEMES: dict[str, dict[str, Any]] = {
    "awq": {"quant_method": "awq", "bits": 4, "group_size": _GROUP, "version": "GEMM"},
    "gptq": {"quant_method": "gptq", "bits": 4, "group_size": _GROUP, "desc_act": True},
    "gptq_v2": {"quant_method": "gptq", "bits": 4, "group_size": _GROUP, "checkpoint_format": "gptq_v2"},
    "actorder": {
        "quant_method": "compressed-tensors",
        "format": "pack-quantized",
        "quantization_status": "compressed",
        "config_groups": {"group_0": {"targets": ["Linear"], "weights": _REORDERED}},
    },
}


def set_keys(model: str | Path, **keys: Any) -> None:
    """Set keys of a model's config.json."""
    file = Path(model, "config.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | keys))


def write_integers(plain: Path, form: str, target: Path, layers: str = r"_proj|\.experts\.|\.c_") -> dict[str, Any]:
    """Copy a model with the matching layers in 4 bits. Return the plain tensors that the copy stands for."""
    shutil.copytree(plain, target, dirs_exist_ok=True)
    meant = {name: tensor.clone() for name, tensor in load_file(plain / "model.safetensors").items()}
    stored = dict(meant)
    for name, weight in meant.items():
        if name.endswith(".weight") and weight.dim() == 2 and re.search(layers, name):
            parts = _round(weight if ".c_" in name else weight.t(), form)  # GPT-2's are (in, out) already
            del stored[name]
            stored = {name.removesuffix("weight") + key: part.contiguous() for key, part in parts.items()} | stored
    save_file(stored, target / "model.safetensors", {"format": "pt"})
    set_keys(target, quantization_config=SCHEMES[form])
    return meant


def _round(weight: torch.Tensor, form: str) -> dict[str, torch.Tensor]:
    """Round a matrix (in, out) in place, and return its stored tensors."""
    inputs, outputs = weight.shape
    random = torch.Generator().manual_seed(0)
    order = torch.randperm(inputs, generator=random) if form in ("gptq", "actorder") else torch.arange(inputs)
    groups = order.int() // _GROUP
    scales = (weight[order.argsort()].view(-1, _GROUP, outputs).abs().amax(1) / 7).half()
    zeros = torch.randint(16, scales.shape, generator=random)
    codes = ((weight / scales[groups]).round().long() + zeros[groups]).clamp(0, 15)
    weight.copy_((codes - zeros[groups]) * scales[groups].float())
    if form == "awq":
        nibbles = (0, 2, 4, 6, 1, 3, 5, 7)
        return {"qweight": _words(codes, nibbles), "qzeros": _words(zeros, nibbles), "scales": scales}
    if form == "actorder":
        parts = {"packed": _words(codes.t()), "zero_point": _words(zeros).t(), "scale": scales.t(), "g_idx": groups}
        return {f"weight_{key}": part for key, part in (parts | {"shape": torch.tensor([outputs, inputs])}).items()}
    parts = {"qweight": _words(codes.t()).t(), "qzeros": _words((zeros - int(form == "gptq")) % 16), "scales": scales}
    return parts | {"g_idx": groups, "bias": torch.zeros(outputs)}


def _words(values: torch.Tensor, order: tuple[int, ...] = tuple(range(8))) -> torch.Tensor:
    return (values.unflatten(1, (-1, 8))[..., order] << 4 * torch.arange(8)).sum(-1).int()
