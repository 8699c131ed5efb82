"""The digest of a run's base model, read from its files without quantizing it or holding it in memory."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from zoray.model.weights.bnb import identify_by_checkpoint, portable_state
from zoray.model.weights.checkpoint import load_checkpoint, meta_model
from zoray.model.weights.experts import experts_to_quantize
from zoray.model.weights.mapped import weights_in_files
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import read_config
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.traits import Trait
from zoray.spsa.update.digest import base_tensor_digest

_WRAPPERS = re.compile(r"^base_model\.model\.|(?<=\.)base_layer\.")
"""Matches what adapters add to the name of a frozen weight."""

_CHUNK = 1 << 22
"""Elements that are converted to the run's dtype at a time."""


def digest_from_files(config: ModelKeys, model: nn.Module, labels: Mapping[str, Any], scratch: Path) -> int | None:
    """Return the `base_digest` that the model of an `adapter_replica` at step 0 would have with its base weights.

    The recorded digest proves that the files are the run's. Another one, or None, proves nothing: a few models get
    other names or dtypes when they load than their placeholders have.

    Args:
        labels: The arguments `num_labels` and `id2label` of `load_model`.
        scratch: Folder for the tensors that transformers rearranges. All others stay mapped from the checkpoint.
    """
    settings = read_config(config)
    if settings.get("quantization_config"):
        return None
    dtype: Any = settings.get("dtype") or settings.get("torch_dtype") or "float32"
    as_stored = replace(config, quantization=None, dtype=dtype)
    with torch.random.fork_rng(devices=[]), quiet(), weights_in_files(scratch, read_only=True):
        weights = load_checkpoint(as_stored, **labels).model.state_dict()
    if config.quantization:
        identify_by_checkpoint(model, config)
    packed = experts_to_quantize(config, meta_model(config))
    by_index = Trait.DIGEST_BY_INDEX in config.traits
    digest = 0
    for name, tensor in portable_state(model).items():
        plain_name = _WRAPPERS.sub("", name)
        if plain_name in packed:
            continue
        is_placeholder = tensor.is_meta or 0 in tensor.stride()
        values = weights.get(plain_name) if is_placeholder else tensor
        if values is None:
            return None
        for number, chunk in enumerate(values.detach().reshape(-1).split(_CHUNK)):
            digest += base_tensor_digest(name, chunk.to(tensor.dtype), number * _CHUNK, by_index)
    return digest % 2**64
