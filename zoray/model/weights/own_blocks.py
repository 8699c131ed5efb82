"""Loads one shard of a pipeline: its own blocks, and what lies outside of all blocks. It reads nothing else."""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from torch import nn

from zoray.model.weights.shards import BLOCK_PREFIX
from zoray.model.weights.source import WEIGHTS, digest_of_hashes, find, hash_file, model_file, weight_files
from zoray.model.weights.stored_tensors import Places, rewriting
from zoray.schema import RunConfig
from zoray.schema.conflicts import check_model_conflicts
from zoray.schema.features import LINKED_BLOCKS
from zoray.shards.blocks import parameters_by_block, text_blocks
from zoray.shards.pipeline.cuts import Cuts, plan_cuts
from zoray.shards.sweeps import Sweeps


def cut_model(config: RunConfig, model: Any) -> tuple[dict[str, nn.Module], Cuts]:
    """Return the blocks of a `meta_model` by name, and their division among the run's shards.

    Raises:
        ConfigError: Its structure rules out a pipeline.
    """
    if obstacle := why_no_cuts(model):
        check_model_conflicts(config, LINKED_BLOCKS, obstacle)
    blocks = _named_blocks(model)
    sizes = [sum(parameter.numel() for parameter in block.parameters()) for block in blocks.values()]
    head = model.get_output_embeddings() or nn.Identity()
    return blocks, plan_cuts(config, sizes, sum(parameter.numel() for parameter in head.parameters()))


def why_no_cuts(model: Any) -> str | None:
    """Return what in a model's structure rules out a pipeline, or None."""
    blocks = _named_blocks(model)
    if model.config.is_encoder_decoder or len({name.rpartition(".")[0] for name in blocks}) != 1:
        return "it does not have one list of blocks"
    own, _ = parameters_by_block(model)
    if any(len(own[block]) < len(list(block.parameters())) for block in blocks.values()):
        return "its blocks share weights"
    return None


def _named_blocks(model: Any) -> dict[str, nn.Module]:
    of_text = set(text_blocks(model))
    return {name: module for name, module in model.named_modules() if module in of_text}


class _Absent(nn.Identity):
    """An empty block. A model that initializes its blocks' parts by name, as Falcon-H1 does, finds meta-device ones."""

    def __init__(self, meta_block: nn.Module) -> None:
        super().__init__()
        vars(self).update(meta_block.named_children())  # not as submodules, which would be loaded


class OwnBlocks:
    """What one of the `shards` loads. `model` is the run's `meta_model`, whose blocks stand in for the absent ones."""

    def __init__(self, config: RunConfig, model: Any, shards: Sweeps) -> None:
        self._keys = config.model_keys
        self._meta = model
        self._shards = shards
        self.blocks, self.cuts = cut_model(config, model)
        self._absent = [name for name, owner in zip(self.blocks, self.cuts.owners, strict=True) if owner != shards.rank]
        self._absent_prefixes: set[str] = set()

    @cached_property
    def unneeded_files(self) -> frozenset[str]:
        """Return the names of the checkpoint's files that have only the blocks of other shards."""
        index = model_file(find(self._keys, weights=False), WEIGHTS[1])
        try:
            files = dict(json.loads(index.read_bytes())["weight_map"]) if index else {}
        except (ValueError, KeyError, TypeError):  # loading says what is wrong with the index
            return frozenset()
        absent = self._of_absent_blocks(Places(self._meta), files)
        return frozenset(files.values()) - {file for name, file in files.items() if name not in absent}

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Let `from_pretrained` load a model whose absent blocks are empty. Enter it after any other `rewriting`."""
        from transformers import modeling_utils

        list_files = getattr(modeling_utils, "get_checkpoint_shard_files", None)
        if list_files is None:
            logging.getLogger(__name__).warning("with this version of transformers, each shard needs all weight files")
        only_needed = partial(self._list_files, list_files)
        with patch.object(modeling_utils, "get_checkpoint_shard_files", only_needed, create=True), rewriting(self._cut):
            yield

    def fill(self, model: nn.Module) -> None:
        """Put meta-device blocks into the empty places, where they get adapters. `blocks` is then the model's own."""
        for name in self._absent:
            model.set_submodule(name, self.blocks[name].to(getattr(torch, self._keys.dtype)))
        self.blocks = {name: model.get_submodule(name) for name in self.blocks}

    def share_adapters(self, device: str) -> None:
        """Give the absent blocks their trained parameters, as the shard that has each block has made them."""
        own = {
            (name, path): parameter.detach().cpu()
            for name in self.blocks.keys() - self._absent
            for path, parameter in self.blocks[name].named_parameters()
            if parameter.requires_grad
        }
        trained = {place: values for of_shard in self._shards.from_all(own) for place, values in of_shard.items()}
        for name in self._absent:
            self.blocks[name].requires_grad_(False)
        for name, path in trained.keys() - own.keys():
            module, _, leaf = path.rpartition(".")
            setattr(self.blocks[name].get_submodule(module), leaf, nn.Parameter(trained[name, path].to(device)))

    def hash_files(self) -> Future[int]:
        """Return what `start_hashing` does. Each file is hashed by the first shard that needs it."""
        files = {file.name: file for file in weight_files(self._keys)}
        earlier = self._shards.from_all(list(files))[: self._shards.rank]
        own = {name: hash_file(files[name]) for name in set(files).difference(*earlier)}
        hashes = sorted(pair for of_shard in self._shards.from_all(own) for pair in of_shard.items())
        digest: Future[int] = Future()
        digest.set_result(digest_of_hashes(value for _, value in hashes))
        return digest

    def _list_files(self, list_files: Any, model: str, index_file: str, **options: Any) -> Any:
        index = json.loads(Path(index_file).read_bytes())
        files = index["weight_map"].items()
        index["weight_map"] = {name: file for name, file in files if file not in self.unneeded_files}
        with TemporaryDirectory() as folder:
            shorter = Path(folder, WEIGHTS[1])
            shorter.write_text(json.dumps(index))
            return list_files(model, str(shorter), **options)

    def _cut(self, places: Places, tensors: dict[str, Any]) -> None:
        for name in self._of_absent_blocks(places, tensors):
            del tensors[name]
        for name in self._absent:
            places.model.set_submodule(name, _Absent(self.blocks[name]))

    def _of_absent_blocks(self, places: Places, stored: Iterable[str]) -> set[str]:
        """Return which stored tensors belong to absent blocks. Their scales and codes may have no name in the model."""
        by_block = defaultdict(list)
        for name in stored:
            if match := BLOCK_PREFIX.match(name):
                by_block[match[0]].append(name)
        prefixes = tuple(f"{name}." for name in self._absent)
        absent = set()
        for prefix, names in by_block.items():
            target = next(filter(None, (places.find(name)[0] for name in names)), None)
            if prefix in self._absent_prefixes or (target and target.startswith(prefixes)):
                self._absent_prefixes.add(prefix)  # the shard's own files may have only the codes of such a block
                absent.update(names)
        return absent
