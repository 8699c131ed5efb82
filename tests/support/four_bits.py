"""Tiny checkpoints in 4 or 8 bits, written by the format's own library if that runs here."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file, save_file

from tests.support.families import make_family
from tests.support.integer_checkpoints import SCHEMES, set_keys, write_integers
from tests.support.tiny_models import build_once, make_model

SIZES = {"hidden_size": 64, "intermediate_size": 320, "num_attention_heads": 2, "head_dim": 32}
"""An MLP's 320 scales of bitsandbytes have two ranges in double quantization, and the last is not full."""

BITSANDBYTES = {
    "nf4": {"bnb_4bit_quant_type": "nf4"},
    "double": {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True, "llm_int8_skip_modules": ["lm_head"]},
    "int8": {"load_in_4bit": False, "load_in_8bit": True},
}
COMPRESSED_TENSORS = {
    "groups": {"strategy": "group", "group_size": 32, "symmetric": True},
    "rows with zeros": {"strategy": "channel", "symmetric": False},
    "fp8 dynamic": {"strategy": "channel", "num_bits": 8, "type": "float"},
    "w8a8": {"strategy": "channel", "num_bits": 8, "type": "int"},
}


def model_keys(form: str, folder: Path, kind: str = "llama", **sizes: Any) -> dict[str, Any]:
    """Return the arguments of `write_config` for a bfloat16 model that is stored in a form, or quantized `at load`."""
    if form == "old names":
        return {"base": str(build_once(folder / "stored", form, lambda target: _with_old_names(folder, target)))}
    name = f"{kind} {sizes}"
    plain = build_once(folder / "plain", f"bfloat16 {name}", lambda target: _in_bfloat16(kind, target, sizes))
    if form == "plain":
        return {"base": str(plain)}
    if form == "at load":
        return {"base": str(plain), "quantization": {"bits": 4}}
    return {"base": str(build_once(folder / "stored", f"{form} {name}", lambda target: quantize(plain, form, target)))}


def _in_bfloat16(kind: str, target: Path, sizes: dict[str, Any]) -> None:
    made = make_model(kind, target.parent, **(SIZES if kind == "llama" else {}) | sizes)
    _save(transformers.AutoModelForCausalLM.from_pretrained(made, dtype=torch.bfloat16), made, target)


def quantize(plain: Path, form: str, target: Path) -> None:
    if form.startswith("frozen "):
        quantize(plain, form.removeprefix("frozen "), target)
        _change_scheme(target, quantization_status="frozen")
        return
    if form in SCHEMES:
        write_integers(plain, form, target)
        return
    if form == "fp8":
        in_fp8(plain, target, (4, 4))
        return
    if form == "fp8 partial":
        in_fp8(plain, target, (48, 48))
        return
    if form == "modelopt":
        in_fp8(plain, target)
        shutil.copy(plain / "config.json", target)
        return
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
    number = group["weights"]["type"]
    has_8_bits = group["weights"]["num_bits"] == 8
    if has_8_bits:
        group["input_activations"] = {"num_bits": 8, "type": number, "strategy": "token", "dynamic": True}
    ignored = [] if form == "rows with zeros" else ["lm_head"]
    apply_quantization_config(model, QuantizationConfig(config_groups={"group_0": group}, ignore=ignored))
    for layer in model.modules():
        if hasattr(layer, "weight_scale"):
            blocks = layer.weight.detach().view(*layer.weight_scale.shape, -1)
            scales, zeros = calculate_qparams(blocks.amin(-1), blocks.amax(-1), layer.quantization_scheme.weights)
            layer.weight_scale.data.copy_(scales)
            layer.weight_zero_point.data.copy_(zeros)
    storage = f"{number}-quantized" if has_8_bits else "pack-quantized"
    compressor = ModelCompressor.from_pretrained_model(model, storage)
    compressor.compress_model(model)
    _save(model, plain, target)
    compressor.update_config(str(target))


def _with_old_names(folder: Path, target: Path) -> None:
    """Write Gemma 3 as unsloth has published it: it names the skipped modules as transformers 4.50 did."""
    plain = Path(make_family("Gemma 3", folder))
    skipped = ["lm_head", "model.vision_tower", "model.language_model.layers.1.mlp"]
    settings = transformers.BitsAndBytesConfig(load_in_4bit=True, llm_int8_skip_modules=skipped)
    _save(transformers.AutoModelForImageTextToText.from_pretrained(plain, quantization_config=settings), plain, target)
    _change_scheme(target, llm_int8_skip_modules=["lm_head", "vision_tower", "language_model.model.layers.1.mlp"])


def _change_scheme(model: Path, **keys: Any) -> None:
    set_keys(model, quantization_config=json.loads((model / "config.json").read_text())["quantization_config"] | keys)


def in_fp8(plain: Path, target: Path, blocks: tuple[int, int] | None = None) -> dict[str, torch.Tensor]:
    """Write FP8 in blocks, as Qwen3 has it, or with a scale for each matrix. Return the tensors that it stands for."""
    shutil.copytree(plain, target, dirs_exist_ok=True)
    meant = {name: tensor.clone() for name, tensor in load_file(plain / "model.safetensors").items()}
    tensors = dict(meant)
    for name in [name for name in tensors if name.endswith("_proj.weight") or ".experts." in name]:
        weight = tensors[name].float()
        height, width = blocks or weight.shape
        scales = torch.nn.functional.max_pool2d(weight.abs()[None], (height, width), ceil_mode=True)[0] / 448
        of_weights = scales[torch.arange(len(weight)) // height][:, torch.arange(weight.shape[1]) // width]
        tensors[name] = (weight / of_weights).to(torch.float8_e4m3fn)
        tensors |= {f"{name}_scale_inv": scales} if blocks else {f"{name}_scale": scales.squeeze()}
        meant[name] = tensors[name].float() * of_weights
    save_file(tensors, target / "model.safetensors", {"format": "pt"})
    set_keys(target, quantization_config={"quant_method": "fp8"} | ({"weight_block_size": blocks} if blocks else {}))
    return meant


def _save(model: Any, source: Path, target: Path) -> None:
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.safetensors"), dirs_exist_ok=True)
    model.save_pretrained(target)
