r"""Models in AWQ, GPTQ and FP8 for vLLM.

    python -m tests.support.vllm_checkpoints MODEL OUT [--format gptq]

    python -m tests.support.vllm_checkpoints configs/quickstart/model /tmp/awq
    ZORAY_VLLM_PYTHON=/tmp/awq/python zoray train configs/reward/one-word.yaml model=/tmp/awq/model task.engine=vllm \
        'trainable={lora: {r: 1, lora_alpha: 8, target_modules: all-linear}}' directions=16 directions_per_pass=16 \
        optimizer=null method=evolution max_steps=20 replicas=1 threads_per_replica=2

Weights are rounded as GPTQ does (Frantar et al. 2022, arXiv 2210.17323), on prompts of `one-word`. vLLM multiplies them
only on GPUs and on CPUs with AVX-512. OUT/python is vLLM's Python with that one operation written in torch.
FP8 is rounded to the nearest value, and runs in vLLM's own Python.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

import torch

ROOT = Path(__file__).parents[2]

GROUP = 32
"""Weights that share a scale."""

ORDER = {"awq": [0, 2, 4, 6, 1, 3, 5, 7], "gptq": list(range(8))}
"""The order in which a format packs eight values into an int32."""

FP8 = {"num_bits": 8, "type": "float", "strategy": "channel", "symmetric": True, "dynamic": False}
SETTINGS: dict[str, dict[str, Any]] = {
    "awq": {
        "quant_method": "awq",
        "bits": 4,
        "group_size": GROUP,
        "zero_point": True,
        "version": "gemm",
        "modules_to_not_convert": ["lm_head"],
    },
    "gptq": {"quant_method": "gptq", "bits": 4, "group_size": GROUP, "desc_act": False, "sym": True, "lm_head": False},
    "fp8": {
        "quant_method": "compressed-tensors",
        "format": "float-quantized",
        "ignore": ["lm_head"],
        "quantization_status": "compressed",
        "config_groups": {
            "group_0": {
                "targets": ["Linear"],
                "weights": FP8,
                "input_activations": FP8 | {"strategy": "token", "dynamic": True},
            }
        },
    },
}
"""The `quantization_config` of each format."""

_unpacked: dict[int, torch.Tensor] = {}


def packed(values: torch.Tensor, order: list[int]) -> torch.Tensor:
    """Pack eight 4-bit values into each int32, along the rows."""
    total = (values.long().view(len(values), -1, 8)[:, :, order] << (4 * torch.arange(8))).sum(-1)
    return torch.where(total < 2**31, total, total - 2**32).int()


def grid(w: torch.Tensor, symmetric: bool) -> tuple[torch.Tensor, torch.Tensor]:
    """Scale and zero point of each row: those of the clipping range with the least squared error."""
    candidates = []
    for clip in (1.0, 0.95, 0.9, 0.85, 0.8, 0.75, 0.7):
        if symmetric:
            scale = (w.abs().amax(1) * clip / 7.5).clamp(min=1e-6).half().double()
            zero = torch.full_like(scale, 8)
        else:
            low = w.amin(1).clamp(max=0) * clip
            high = w.amax(1).clamp(min=0) * clip
            scale = ((high - low) / 15).clamp(min=1e-6).half().double()
            zero = (-low / scale).round().clamp(0, 15)
        error = (rounded(w, scale[:, None], zero[:, None]) - zero[:, None]) * scale[:, None] - w
        candidates.append((error.square().sum(1), scale, zero))
    errors, scales, zeros = (torch.stack(column) for column in zip(*candidates, strict=True))
    best = errors.argmin(0, keepdim=True)
    return scales.gather(0, best)[0], zeros.gather(0, best)[0]


def rounded(w: torch.Tensor, scale: torch.Tensor, zero: torch.Tensor) -> torch.Tensor:
    """The nearest 4-bit codes."""
    return ((w / scale).round() + zero).clamp(0, 15)


def quantize(weight: torch.Tensor, inputs: torch.Tensor, symmetric: bool) -> tuple[torch.Tensor, ...]:
    """GPTQ: round a matrix to 4 bits column by column; later columns compensate the error of earlier ones.

    Args:
        inputs: X^T X of the inputs X that the matrix gets.

    Returns:
        Codes (out, in), scales and zero points (out, groups).
    """
    w = weight.double()
    size = weight.shape[1]
    hessian = inputs.double() + torch.eye(size) * inputs.diagonal().mean() * 0.01
    inverse = torch.linalg.cholesky(torch.cholesky_inverse(torch.linalg.cholesky(hessian)), upper=True)
    codes = torch.empty_like(w)
    scales = []
    zeros = []
    for start in range(0, size, GROUP):
        end = start + GROUP
        errors = torch.empty(len(w), GROUP, dtype=torch.float64)
        scale, zero = grid(w[:, start:end], symmetric)
        for k in range(start, end):
            codes[:, k] = rounded(w[:, k], scale, zero)
            error = (w[:, k] - (codes[:, k] - zero) * scale) / inverse[k, k]
            errors[:, k - start] = error
            w[:, k + 1 : end] -= error[:, None] * inverse[k, k + 1 : end]
        w[:, end:] -= errors @ inverse[start:end, end:]
        scales.append(scale)
        zeros.append(zero)
    return codes, torch.stack(scales, 1), torch.stack(zeros, 1)


def stored(weight: torch.Tensor, inputs: torch.Tensor, kind: str) -> dict[str, torch.Tensor]:
    """The tensors that a checkpoint of a format has in place of a weight."""
    if kind == "fp8":
        scale = weight.abs().amax(1, keepdim=True) / torch.finfo(torch.float8_e4m3fn).max
        return {"weight": (weight / scale).to(torch.float8_e4m3fn), "weight_scale": scale}
    codes, scales, zeros = quantize(weight, inputs, kind == "gptq")
    parts = {"scales": scales.t().half(), "qzeros": packed(zeros.t() - int(kind == "gptq"), ORDER[kind])}
    if kind == "awq":
        return parts | {"qweight": packed(codes.t(), ORDER[kind])}
    return parts | {"qweight": packed(codes, ORDER[kind]).t(), "g_idx": torch.arange(weight.shape[1]).int() // GROUP}


def prompts(model: Path) -> list[str]:
    """The first prompts of `one-word`, as chats."""
    from transformers import AutoTokenizer

    rows = (ROOT / "configs/reward/data/one_word.jsonl").read_text().splitlines()[:96]
    texts = [f"Review: {json.loads(row)['review']}\nIs it positive or negative? Answer in one word." for row in rows]
    tokenizer = AutoTokenizer.from_pretrained(model)
    return [str(tokenizer.apply_chat_template([{"role": "user", "content": text}], tokenize=False)) for text in texts]


def write_model(source: Path, target: Path, kind: str, texts: list[str]) -> None:
    """A quantized copy of a model, calibrated on some texts."""
    from safetensors.torch import save_file
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model: Any = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(source)
    linears = {f"model.{name}": m for name, m in model.model.named_modules() if isinstance(m, torch.nn.Linear)}
    inputs = {name: torch.zeros(module.in_features, module.in_features) for name, module in linears.items()}
    for name, module in linears.items():

        def add(_: Any, arguments: Any, total: torch.Tensor = inputs[name]) -> None:
            x = arguments[0].flatten(0, -2)
            total.addmm_(x.t(), x)

        module.register_forward_pre_hook(add)
    for text in texts:
        with torch.no_grad():
            model(**tokenizer(text, return_tensors="pt", add_special_tokens=False))
    tensors = {name: tensor.bfloat16() for name, tensor in model.state_dict().items()}
    if model.config.tie_word_embeddings:
        del tensors["lm_head.weight"]
    for name, module in linears.items():
        del tensors[f"{name}.weight"]
        parts = stored(module.weight.detach(), inputs[name], kind)
        tensors |= {f"{name}.{part}": tensor for part, tensor in parts.items()}
    for component in (model.config, model.generation_config, tokenizer):
        component.save_pretrained(target)
    settings = json.loads((target / "config.json").read_text())
    settings["quantization_config"] = SETTINGS[kind]
    (target / "config.json").write_text(json.dumps(settings, indent=2))
    contiguous = {name: tensor.contiguous() for name, tensor in tensors.items()}
    save_file(contiguous, target / "model.safetensors", {"format": "pt"})


def write_python(out: Path) -> None:
    """Write a script that starts vLLM's Python with `register` as a plugin of vLLM."""
    dist_info = out / "plugin" / "zoray_quantized-1.dist-info"
    dist_info.mkdir(parents=True, exist_ok=True)
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: zoray-quantized\nVersion: 1\n")
    (dist_info / "entry_points.txt").write_text(
        "[vllm.general_plugins]\nquantized = tests.support.vllm_checkpoints:register\n"
    )
    path = f"{dist_info.parent}:{ROOT}"
    script = f'#!/bin/sh\nPYTHONPATH={path} exec {ROOT}/.venv-vllm/bin/python "$@"\n'
    (out / "python").write_text(script)
    (out / "python").chmod(0o755)


def multiply(
    x: torch.Tensor, weight: torch.Tensor, out: torch.Tensor, scales: torch.Tensor, zeros: Any, bias: Any, *_: Any
) -> None:
    """x W + bias, for a W that vLLM has packed. It is unpacked once."""

    def unpack(codes: torch.Tensor) -> torch.Tensor:
        return (codes[..., None] >> (4 * torch.arange(8, dtype=torch.int32)) & 15).flatten(-2).float()

    key = weight.data_ptr()
    if key not in _unpacked:
        groups, columns = scales.shape
        size = weight.numel() * 8 // columns
        codes = unpack(weight.view(columns // 16, size, 2)).transpose(0, 1).reshape(groups, -1, columns)
        zero = 8 if zeros is None else unpack(zeros)[:, None]
        _unpacked[key] = ((codes - zero) * scales.float()[:, None]).view(size, columns)
    product = x.float() @ _unpacked[key]
    out.copy_(product if bias is None else product + bias)


def register() -> None:
    """Give vLLM the operation, and let it compute in float32: 16 bits are slow where AVX-512 is missing."""
    from vllm.model_executor.layers.quantization import auto_awq, auto_gptq

    library = torch.library.Library("_C", "FRAGMENT")
    tensors = "Tensor x, Tensor weight, Tensor(a!) out, Tensor scales, Tensor? zeros, Tensor? bias"
    library.define(f"cpu_gemm_wna16({tensors}, SymInt pack_factor, str isa_hint) -> ()")
    library.impl("cpu_gemm_wna16", multiply, "CPU")
    torch.library.register_fake("_C::cpu_gemm_wna16", lambda *_: None, lib=library)
    register.library = library  # type: ignore[attr-defined]  # what it defines ends with it
    for config in (auto_awq.AutoAWQConfig, auto_gptq.AutoGPTQConfig):
        config.get_supported_act_dtypes = classmethod(lambda cls: [torch.half, torch.bfloat16, torch.float32])


def main() -> None:
    """Write OUT/model and OUT/python."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("out", type=Path)
    parser.add_argument("--format", choices=list(SETTINGS), default="awq")
    args = parser.parse_args()
    write_model(args.model, args.out / "model", args.format, [] if args.format == "fp8" else prompts(args.model))
    write_python(args.out.resolve())


if __name__ == "__main__":
    main()
