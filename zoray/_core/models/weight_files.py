"""The files that hold a model's weights, and their digest."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from pathlib import Path

from zoray._core.models.folders import WEIGHT_SUFFIXES
from zoray._core.models.hub import WEIGHTS
from zoray._core.models.source import find, model_file
from zoray._core.schema import RunConfig
from zoray.errors import ModelError


def weight_files(config: RunConfig) -> list[Path]:
    """Return the files from which transformers reads the weights. Those of a model on the hub are downloaded first.

    Raises:
        ModelError: there are none, or one is missing.
    """
    source = find(config)
    for name in WEIGHTS:
        path = model_file(source, name)
        if path is None:
            continue
        if path.suffix != ".json":
            return [path]
        shard_names = sorted(set(json.loads(path.read_bytes())["weight_map"].values()))
        shards = [model_file(source, shard_name) for shard_name in shard_names]
        if None in shards:
            break
        return [shard for shard in shards if shard is not None]
    advice = "Copy or download the model again."
    raise ModelError(f"The model {config.model} lacks a weight file.", where="model", advice=advice)


def digest_of_weights(config: RunConfig) -> int:
    """Return a 63-bit digest of the model's weight files. For a model on the hub it is that of the commit."""
    source = find(config)
    if "revision" in source:
        return _to_63_bits(hashlib.sha256(source["revision"].encode()).digest())
    files = Path(source["pretrained_model_name_or_path"]).iterdir()
    return digest_of(sorted(file for file in files if file.suffix in WEIGHT_SUFFIXES))


def digest_of(files: Iterable[Path]) -> int:
    """Return a 63-bit digest of the contents of files."""
    digest = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return _to_63_bits(digest.digest())


def _to_63_bits(digest: bytes) -> int:
    """Return a number that fits an int64 tensor."""
    return int.from_bytes(digest[:8], "little") >> 1
