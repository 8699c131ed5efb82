"""What config.json tells of a quantized checkpoint: its format, who reads it, and whether anyone can.

A *scheme* is its `quantization_config`.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from zoray.errors import ModelError
from zoray.model.weights.integer_formats import storage_of
from zoray.model.weights.source import read_config
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.traits import Trait

BITSANDBYTES = "bitsandbytes"
COMPRESSED_TENSORS = "compressed-tensors"

INTEGERS = "integers"
"""The `loaded_format` of a checkpoint that `integer_loading` reads."""

_READABLE_BITS = {("gptq", "gptq"): (2, 3, 4, 8), ("gptq", "gptq_v2"): (2, 3, 4, 8), ("awq", "gemm"): (4,)}
"""By method and storage."""

_log = logging.getLogger(__name__)

_USE_ORIGINAL = "Name the unquantized model, or a checkpoint in one of the formats of docs/models.md."


def stored_scheme(config: ModelKeys) -> dict[str, Any]:
    """Return the checkpoint's scheme, or empty if it is not quantized."""
    return dict(read_config(config).get("quantization_config") or {})


def text_scheme(config: ModelKeys) -> dict[str, Any]:
    """Return the checkpoint's scheme, or else that of its language model."""
    return stored_scheme(config) or (read_config(config).get("text_config") or {}).get("quantization_config") or {}


def _method(scheme: Mapping[str, Any]) -> str | None:
    # Early checkpoints of bitsandbytes name none.
    return BITSANDBYTES if scheme.get("load_in_4bit") or scheme.get("load_in_8bit") else scheme.get("quant_method")


def loaded_format(config: ModelKeys) -> str | None:
    """Return the quantized format in which the model is loaded: the run's, or else the checkpoint's."""
    if config.quantization:
        return BITSANDBYTES
    return INTEGERS if integer_scheme(config) else _method(text_scheme(config))


def corrects_library(config: ModelKeys) -> bool:
    """Return whether the run steps in where transformers cannot read a checkpoint, or misreads it."""
    return Trait.LIBRARY_READING not in config.traits


def avoids_misreading(config: ModelKeys, fault: str) -> bool:
    """Return whether the run corrects or refuses a misreading. One that began with it warns of the `fault`."""
    if Trait.MISREAD_CHECKPOINT not in config.traits:
        return True
    _log.warning("%s is misread: %s. This run keeps that reading; begin a new run", config.model, fault)
    return False


def refuse_misreading(config: ModelKeys, fault: str, advice: str = _USE_ORIGINAL) -> None:
    """Raise ModelError for a misreading that cannot be corrected, unless the run began with it."""
    if avoids_misreading(config, fault):
        raise ModelError(f"{config.model} would be misread: {fault}.", where="model", advice=advice)


def integer_scheme(config: ModelKeys) -> dict[str, Any]:
    """Return the checkpoint's scheme if `integer_loading` is to read it, and else empty."""
    scheme = text_scheme(config)
    has_integers = _method(scheme) in ("gptq", "awq") or any(map(is_reordered, config_groups(scheme)))
    return scheme if has_integers and corrects_library(config) else {}


def config_groups(scheme: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the settings that compressed-tensors has for each set of layers. Those of a preset are empty."""
    return [group if isinstance(group, dict) else {} for group in (scheme.get("config_groups") or {}).values()]


def is_reordered(group: Mapping[str, Any]) -> bool:
    """Return whether the inputs that share a scale are not consecutive."""
    return (group.get("weights") or {}).get("actorder") in (True, "group", "dynamic")


def require_readable(config: ModelKeys) -> None:
    """Raise ModelError if config.json shows that the weights cannot be read, or would be misread."""
    if not corrects_library(config):
        return
    settings = read_config(config)
    scheme = text_scheme(config)
    if not scheme and _method(settings.get("compression_config") or {}) == COMPRESSED_TENSORS:
        what = f"{config.model} has its format under `compression_config`, where transformers overlooks it."
        advice = "In a copy of the model, rename that key of config.json to quantization_config."
        raise ModelError(what, where="model", advice=advice)
    if scheme and (fault := _fault(scheme, settings.get("model_type"))):
        advice = "Name the original model, and set quantization.bits to 4 or 8; or see docs/models.md for the formats."
        raise ModelError(f"{config.model} cannot be trained: it is in {fault}.", where="model", advice=advice)
    if config.quantization and integer_scheme(config):
        what = f"{config.model} comes in {_method(scheme)}, and cannot be quantized again."
        raise ModelError(what, where="quantization", advice="Leave `quantization` out: the model stays quantized.")


def _fault(scheme: Mapping[str, Any], model_type: str | None) -> str | None:
    """Return what the format is, if it cannot be read."""
    from transformers.integrations.awq import AWQ_SCALES_MAPPINGS
    from transformers.quantizers.auto import AUTO_QUANTIZER_MAPPING

    method = _method(scheme)
    if method == COMPRESSED_TENSORS:
        return _fault_of_compressed(scheme)
    if method not in ("gptq", "awq"):
        # transformers would take the codes of an unknown format for weights.
        is_known = method == BITSANDBYTES or method in AUTO_QUANTIZER_MAPPING
        return None if is_known else f"{method or 'a format without quant_method'}, which transformers does not know"
    if scheme.get("bits", 4) not in _READABLE_BITS.get((method, storage_of(scheme)), ()):
        return f"{method} of {scheme.get('bits', 4)} bits, stored as {storage_of(scheme)}"
    unusual = {
        "pack_dtype": scheme.get("pack_dtype") not in (None, "int32"),
        "backend": scheme.get("backend") == "llm-awq",
        "adapter": scheme.get("adapter"),
        "rotation": scheme.get("rotation"),
    }
    if key := next(filter(unusual.get, unusual), None):
        return f"{method} with the {key} {scheme[key]}"
    if method == "awq" and model_type in AWQ_SCALES_MAPPINGS:
        return f"awq, which changes the activation functions of {model_type}"
    return None


def _fault_of_compressed(scheme: Mapping[str, Any]) -> str | None:
    if (scheme.get("sparsity_config") or {}).get("format", "dense") != "dense" or scheme.get("format") == "marlin-24":
        return "a sparse format, which compressed-tensors no longer reads"
    groups = config_groups(scheme)
    if not any(map(is_reordered, groups)):
        return None
    storages = {group.get("format") or scheme.get("format") for group in groups}
    bits = {(group.get("weights") or {}).get("num_bits") for group in groups}
    if storages != {"pack-quantized"} or bits - {4, 8} or scheme.get("transform_config"):
        return "reordered groups (actorder) with transforms, or with other weights than packed ones of 4 or 8 bits"
    return None
