"""`quantization`: linear layers in 4 or 8 bits, by bitsandbytes."""

from __future__ import annotations

import logging
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from zoray.model.forward.modules import replaced_forwards
from zoray.model.forward.packed_weights import packed_parameters
from zoray.model.weights.schemes import BITSANDBYTES, loaded_format
from zoray.model.weights.source import digest_of, weight_files
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.traits import Trait

PLAIN_HEADS = ["classifier", "pre_classifier", "score"]
_HEADS = [*PLAIN_HEADS, "head", r"(.*\.)?(classification_head|pooler|sequence_summary)", "logits_proj"]
"""The modules of classifiers that may be new, or trained. They are not quantized."""

SCALES = "weight_scales"
"""The parameter for a layer's scales, if its weights are not resident. `state_dict` has them under another name too."""

_CHECKPOINT_DIGEST = "zoray_checkpoint_digest"
"""Name of the model's attribute that `identify_by_checkpoint` sets, and of its entry in `portable_state`."""

# peft imports bitsandbytes in any run, which then asks for a package with a kernel that Zoray turns off.
logging.getLogger("bitsandbytes.backends.cpu.ops").addFilter(lambda record: "gemm_4bit" not in record.getMessage())


def quantization_arguments(config: ModelKeys, device: str) -> dict[str, Any]:
    """Return the arguments with which `from_pretrained` quantizes a model as the run asks, and places bitsandbytes."""
    from transformers import BitsAndBytesConfig

    if loaded_format(config) != BITSANDBYTES:
        return {}
    # Without a device, transformers takes any GPU that it sees.
    placement = {"device_map": {"": device if torch.cuda.is_available() else "cpu"}}
    # bitsandbytes warns of a cast to float16 in each call of each 8-bit layer.
    logging.getLogger("bitsandbytes.autograd._functions").setLevel(logging.ERROR)
    if config.quantization is None:
        return placement
    settings = BitsAndBytesConfig(  # type: ignore[no-untyped-call]
        load_in_4bit=config.quantization.bits == 4,
        load_in_8bit=config.quantization.bits == 8,
        bnb_4bit_quant_type=four_bit_type(config) or "fp4",  # 8 bits do not use it
        bnb_4bit_compute_dtype=getattr(torch, config.dtype),
        llm_int8_skip_modules=unquantized_modules(config),  # applies to 4 bits too
    )
    return {"quantization_config": settings, **placement}


def four_bit_type(config: ModelKeys) -> str | None:
    """Return `nf4` or `fp4` if the run quantizes to 4 bits."""
    if config.quantization is None or config.quantization.bits != 4:
        return None
    # nf4 loses less: its levels are quantiles of a normal distribution (Dettmers et al. 2023).
    return config.quantization.type or "nf4"


def unquantized_modules(config: ModelKeys) -> list[str] | None:
    """Return the modules to keep unquantized. None leaves the choice to transformers, which skips the output layer."""
    if config.task.architecture != "classifier":
        return None
    if Trait.QUANTIZED_HEAD in config.traits:
        return PLAIN_HEADS if config.trainable_rule.is_linear_probe else None
    return _HEADS


def use_dtype(model: Any, config: ModelKeys) -> None:
    """Give a model that comes in bitsandbytes the run's dtype. transformers leaves it that of its files."""
    stored = prequantized_dtype(model)
    if stored is None or Trait.STORED_FORMAT in config.traits:
        return
    layers: dict[str, Any] = quantized_layers(model)
    dtype = getattr(torch, config.dtype)
    for name, parameter in model.named_parameters():
        if type(parameter) is nn.Parameter and parameter.dtype == stored and not name.endswith(SCALES):
            parameter.data = parameter.data.to(dtype)
    for layer in layers.values():
        layer.compute_dtype = dtype


def prequantized_dtype(model: Any) -> torch.dtype | None:
    """Return the dtype in which a model that came in bitsandbytes computes, or None for any other model."""
    if not (quantized_layers(model) and getattr(getattr(model, "hf_quantizer", None), "pre_quantized", False)):
        return None
    dtype: torch.dtype = model.get_input_embeddings().weight.dtype
    return dtype


def identify_by_checkpoint(model: nn.Module, config: ModelKeys, digest: Future[int] | None = None) -> None:
    """Let the checkpoint stand for the quantized weights in `portable_state`: GPUs and CPUs round them differently.

    Args:
        digest: What `start_hashing` has returned, if it was called.
    """
    salt = int.from_bytes(b"nf4") if four_bit_type(config) == "nf4" else 0  # the same files give another model
    setattr(model, _CHECKPOINT_DIGEST, (digest or start_hashing(config)).result() ^ salt)


def start_hashing(config: ModelKeys) -> Future[int]:
    """Hash a checkpoint's files in a thread. Beside `from_pretrained`, both then share one read of the disk."""
    thread = ThreadPoolExecutor(1, "hashing")
    digest = thread.submit(digest_of, weight_files(config))
    thread.shutdown(wait=False)
    return digest


def portable_state(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the model's `state_dict`. The digest of `identify_by_checkpoint` replaces quantized weights."""
    state: dict[str, torch.Tensor] = model.state_dict(keep_vars=True)
    for layer in quantized_layers(model):
        state.pop(f"{layer}.{SCALES}", None)
    # The model that has the digest may be wrapped, for example by peft.
    digests = [vars(module)[_CHECKPOINT_DIGEST] for module in model.modules() if _CHECKPOINT_DIGEST in vars(module)]
    if not digests:
        return state
    quantized = tuple(f"{layer}.{part}" for layer in quantized_layers(model) for part in ("weight", "SCB"))
    unquantized = {name: tensor for name, tensor in state.items() if not name.startswith(quantized)}
    for name in packed_parameters(model):
        del unquantized[name]
    return {**unquantized, _CHECKPOINT_DIGEST: torch.tensor(digests[0])}


def quantized_layers(model: nn.Module) -> dict[str, nn.Module]:
    """Return the layers of bitsandbytes, by name."""
    return {name: layer for name, layer in model.named_modules() if type(layer).__module__.startswith("bitsandbytes")}


def eight_bit_layers(model: nn.Module) -> list[nn.Module]:
    """Return the layers that also quantize their activations (LLM.int8)."""
    return [layer for layer in quantized_layers(model).values() if type(layer).__name__ == "Linear8bitLt"]


def unrounded_activations(model: nn.Module) -> AbstractContextManager[object]:
    """Let 8-bit layers multiply their dequantized weights with their unrounded inputs during the block.

    Rounded inputs move the logits by a tenth of their spread or more, which would hide faults in a comparison.
    """

    def forward(layer: Any, x: torch.Tensor) -> torch.Tensor:
        scales = layer.weight.SCB if layer.state.SCB is None else layer.state.SCB  # the first forward moves them
        weight = layer.weight.data * (scales[:, None] / 127)
        return functional.linear(x, weight.to(x.dtype), None if layer.bias is None else layer.bias.to(x.dtype))

    return replaced_forwards({layer: partial(forward, layer) for layer in eight_bit_layers(model)})


def dequantize(model: Any) -> None:
    """Replace the quantized layers one by one by the architecture's own, with the dequantized weights on the CPU."""
    names = list(quantized_layers(model))
    if not names:
        return
    dtype = prequantized_dtype(model) or model.config.dtype
    for name in names:
        model.set_submodule(name, _dequantized(model.get_submodule(name), dtype))
    model.hf_quantizer.remove_quantization_config(model)
    model.is_loaded_in_4bit = model.is_loaded_in_8bit = False


def _dequantized(layer: Any, dtype: torch.dtype) -> nn.Module:
    from transformers.integrations.bitsandbytes import dequantize_bnb_weight
    from transformers.pytorch_utils import Conv1D

    if getattr(layer.weight, "quant_state", None) is not None:
        layer.weight.quant_state.dtype = dtype  # a checkpoint's own may be coarser, and forwards ignore it
    weight = dequantize_bnb_weight(layer.weight, getattr(layer, "state", None)).to("cpu", dtype)
    is_transposed = getattr(layer, "source_cls", None) is Conv1D  # as in GPT-2
    kind: Any = Conv1D if is_transposed else nn.Linear
    with torch.device("meta"):
        plain: nn.Module = kind(*(weight.shape if is_transposed else reversed(weight.shape)))
    plain.weight = nn.Parameter(weight.t().contiguous() if is_transposed else weight)
    plain.bias = layer.bias
    return plain
