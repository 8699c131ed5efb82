"""Tiny checkpoints in 4 bits, each written by its format's own library."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import torch
import transformers

from tests.conftest import build_once, make_model

SIZES = {"hidden_size": 64, "intermediate_size": 320, "num_attention_heads": 2, "head_dim": 32}
"""An MLP's 320 scales of bitsandbytes have two ranges in double quantization, and the last is not full."""

BITSANDBYTES = {
    "nf4": {"bnb_4bit_quant_type": "nf4"},
    "double": {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True, "llm_int8_skip_modules": ["lm_head"]},
}
COMPRESSED_TENSORS = {
    "groups": {"strategy": "group", "group_size": 32, "symmetric": True},
    "rows with zeros": {"strategy": "channel", "symmetric": False},
}


def model_keys(form: str, folder: Path, kind: str = "llama") -> dict[str, Any]:
    """Return the arguments of `write_config` for a bfloat16 model that is stored in a form, or quantized `at load`."""
    plain = build_once(folder / "plain", f"bfloat16 {kind}", lambda target: _in_bfloat16(kind, target))
    if form == "at load":
        return {"base": str(plain), "quantization": {"bits": 4}}
    return {"base": str(build_once(folder / "stored", f"{form} {kind}", lambda target: _quantize(plain, form, target)))}


def _in_bfloat16(kind: str, target: Path) -> None:
    made = make_model(kind, target.parent, **(SIZES if kind == "llama" else {}))
    _save(transformers.AutoModelForCausalLM.from_pretrained(made, dtype=torch.bfloat16), made, target)


def _quantize(plain: Path, form: str, target: Path) -> None:
    if form in BITSANDBYTES:
        keys = {"load_in_4bit": True, "bnb_4bit_compute_dtype": torch.bfloat16, **BITSANDBYTES[form]}
        settings = transformers.BitsAndBytesConfig(**keys)
        _save(transformers.AutoModelForCausalLM.from_pretrained(plain, quantization_config=settings), plain, target)
        return
    from compressed_tensors import ModelCompressor, QuantizationConfig
    from compressed_tensors.quantization import apply_quantization_config
    from compressed_tensors.quantization.utils import calculate_qparams

    model = transformers.AutoModelForCausalLM.from_pretrained(plain)
    group = {"targets": ["Linear"], "weights": {"num_bits": 4, "type": "int", **COMPRESSED_TENSORS[form]}}
    ignored = ["lm_head"] if form == "groups" else []
    apply_quantization_config(model, QuantizationConfig(config_groups={"group_0": group}, ignore=ignored))
    for layer in model.modules():
        if hasattr(layer, "weight_scale"):
            blocks = layer.weight.detach().view(*layer.weight_scale.shape, -1)
            scales, zeros = calculate_qparams(blocks.amin(-1), blocks.amax(-1), layer.quantization_scheme.weights)
            layer.weight_scale.data.copy_(scales)
            layer.weight_zero_point.data.copy_(zeros)
    compressor = ModelCompressor.from_pretrained_model(model, "pack-quantized")
    compressor.compress_model(model)
    _save(model, plain, target)
    compressor.update_config(str(target))


def _save(model: Any, source: Path, target: Path) -> None:
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.safetensors"), dirs_exist_ok=True)
    model.save_pretrained(target)
