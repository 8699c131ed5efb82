"""What an export takes from the base model's files: its processor, and the tensors that transformers does not load."""

from __future__ import annotations

import json
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from zoray._core.models.source import find, model_file
from zoray._core.models.weight_files import weight_files
from zoray._core.schema import RunConfig

_PROCESSOR_FILES = [
    "*processor_config.json",
    "audio_tokenizer_config.json",
    "chat_template.json",
    "tekken.json",
    "tokenizer.model.*",
    "*.model",
    "*.tiktoken",
    "*processing_*.py",
]


def base_files(config: RunConfig, patterns: Collection[str]) -> list[Path]:
    """Return the base model's files whose names match a pattern. Those on the hub are downloaded first."""
    from huggingface_hub import snapshot_download

    source = find(config, weights=False)
    if "revision" in source and not source["local_files_only"]:
        snapshot_download(config.model, revision=source["revision"], allow_patterns=["config.json", *patterns])
    settings = model_file(source, "config.json")
    assert settings is not None
    return sorted({file for pattern in patterns for file in settings.parent.glob(pattern) if file.is_file()})


def copy_processor(config: RunConfig, folder: Path) -> None:
    """Copy the processor's files, and the vocabularies that converters read. Files that are there already stay."""
    # A processor would prefer this file to the template that the run has named.
    outdated = {"chat_template.json"} if getattr(config.task, "chat_template", None) else set()
    for file in base_files(config, _PROCESSOR_FILES):
        if file.name not in outdated and not (folder / file.name).exists():
            shutil.copyfile(file, folder / file.name)


def unloaded_names(config: RunConfig, model: Any) -> list[str]:
    """Return the checkpoint's tensors for which a plain model has no place, such as those for speculative decoding.

    The report of `from_pretrained` would not do: it has other names, and lacks those that the class expects to skip.
    """
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key
    from transformers.modeling_utils import load_state_dict

    conversions = getattr(model, "_weight_conversions", None) or get_model_conversion_mapping(model)
    renamings = [entry for entry in conversions if isinstance(entry, WeightRenaming)]
    converters = [entry for entry in conversions if isinstance(entry, WeightConverter)]
    places = model.state_dict() | dict(model.named_buffers())

    def is_loaded(name: str) -> bool:
        renamed, _ = rename_source_key(name, renamings, converters, model.base_model_prefix, places)
        return name in places or renamed in places

    stored = (name for file in weight_files(config) for name in load_state_dict(str(file), map_location="meta"))
    return [name for name in stored if not is_loaded(name)]


def copy_tensors(config: RunConfig, names: Collection[str], folder: Path) -> None:
    """Add tensors of the checkpoint, as they are stored, to the last weight file of a saved model."""
    files = sorted(folder.glob("*.safetensors"))
    missing = set(names)
    for file in files:
        with safe_open(file, "pt") as saved:
            missing -= set(saved.keys())
    if not missing:
        return
    tensors = {name: tensor for file in weight_files(config) for name, tensor in _read(file, missing).items()}
    extended = files[-1].with_suffix(".new")
    save_file(load_file(files[-1]) | tensors, extended, {"format": "pt"})
    extended.replace(files[-1])
    index_file = folder / "model.safetensors.index.json"
    if index_file.exists():
        index = json.loads(index_file.read_bytes())
        index["weight_map"] |= dict.fromkeys(tensors, files[-1].name)
        index["metadata"]["total_size"] += sum(tensor.nbytes for tensor in tensors.values())
        index_file.write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")


def _read(file: Path, names: set[str]) -> Mapping[str, torch.Tensor]:
    from transformers.modeling_utils import load_state_dict

    stored = load_state_dict(str(file))
    return {name: stored[name].clone(memory_format=torch.contiguous_format) for name in names & stored.keys()}
