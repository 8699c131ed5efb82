"""Saves a model a few blocks at a time.

`save_pretrained` converts all tensors to the checkpoint's form before it writes one, which copies a mixture's experts.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors import safe_open

BLOCK_PREFIX = re.compile(r"(.*?\.)??\d+\.")
"""Matches a tensor's name up to its first number."""


def save_in_shards(model: Any, folder: Path, shard_size: str) -> None:
    """Write what `save_pretrained` does. The model may lose its weights: each is freed once it is written."""
    from accelerate.utils import convert_file_size_to_int

    # A quantizer saves all tensors, whichever it is given.
    parts = [] if getattr(model, "hf_quantizer", None) else _parts(model, convert_file_size_to_int(shard_size))
    if len(parts) <= 1:
        model.save_pretrained(folder, max_shard_size=shard_size)
        return
    folder.mkdir(parents=True, exist_ok=True)
    weight_map: dict[str, str] = {}
    size = 0
    for number, part in enumerate(parts, 1):
        shard = folder / f"model-{number:05d}-of-{len(parts):05d}.safetensors"
        with TemporaryDirectory(dir=folder) as temporary:
            state = {name: tensor.detach() for name, tensor in part.items()}
            model.save_pretrained(temporary, state_dict=state, max_shard_size=1 << 62)
            for file in list(Path(temporary).iterdir()):
                file.replace(shard if file.suffix == ".safetensors" else folder / file.name)
        with safe_open(shard, "pt") as saved:
            weight_map |= dict.fromkeys(saved.keys(), shard.name)
        size += _data_bytes(shard)
        for tensor in part.values():
            tensor.data = tensor.new_zeros(()).expand(tensor.shape)
    index = {"metadata": {"total_parameters": model.num_parameters(), "total_size": size}, "weight_map": weight_map}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")


def _parts(model: Any, limit: int) -> list[dict[str, torch.Tensor]]:
    """Split the state dict into parts of `limit` bytes, or of one block. Tied tensors stay together."""
    blocks: dict[str, dict[str, torch.Tensor]] = {}
    block_of_storage: dict[int, str] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        match = BLOCK_PREFIX.match(name)
        block = block_of_storage.setdefault(tensor.untyped_storage().data_ptr(), match[0] if match else "")
        blocks.setdefault(block, {})[name] = tensor
    parts: list[dict[str, torch.Tensor]] = []
    room = 0
    for tensors in blocks.values():
        size = sum(tensor.nbytes for tensor in set(tensors.values()))
        if not parts or size > room:
            parts.append({})
            room = limit
        parts[-1] |= tensors
        room -= size
    return parts


def _data_bytes(file: Path) -> int:
    """Return the size of a safetensors file without its header."""
    with file.open("rb") as opened:
        return file.stat().st_size - 8 - int.from_bytes(opened.read(8), "little")
