"""Finds a run's model in a folder, on an object store or on the Hugging Face hub, and opens its files.

Importing this module needs neither torch nor transformers.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray._core import files as stores
from zoray._core.models.folders import check_folder, download_folder
from zoray._core.models.hub import cached_commit, find_snapshot
from zoray._core.models.quiet import quiet
from zoray._core.schema import RunConfig
from zoray.errors import ModelError, reason

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def find(config: RunConfig, *, weights: bool = True) -> dict[str, Any]:
    """Return the model's source: the arguments of `from_pretrained` that say where it is.

    Only a model on the hub has a `revision`. A model on an object store is downloaded first.

    Args:
        weights: says whether the weights are needed too, and not only the config and the tokenizer.

    Raises:
        ModelError: there is no such model.
    """
    name = str(download_folder(config.model, weights)) if stores.is_uri(config.model) else config.model
    folder = Path(name).expanduser()
    code = {"trust_remote_code": config.trust_remote_code}
    if os.path.isdir(folder):  # Path.is_dir raises PermissionError under another user's private folder
        check_folder(folder)
        return {**code, "pretrained_model_name_or_path": str(folder)}
    if os.path.exists(folder) or _is_path(name):
        advice = "Name a folder made by save_pretrained, or a model on the Hugging Face hub."
        raise ModelError(f"{folder} is not a folder.", where="model", advice=advice)
    commit, only_in_cache = find_snapshot(name, config.revision, weights=weights)
    return {**code, "pretrained_model_name_or_path": name, "revision": commit, "local_files_only": only_in_cache}


def pin_revision(config: RunConfig) -> RunConfig:
    """Return the configuration of a new run. If its model is on the hub, `revision` becomes the hub's current commit.

    Raises:
        ModelError: there is no such model, or no such revision.
    """
    source = find(config, weights=False)
    if "revision" not in source:
        return config
    # The cache records a branch's commit only when a file is downloaded by the branch's name. Offline runs need it.
    model_file({**source, "revision": config.revision}, "config.json")
    return config.model_copy(update={"revision": source["revision"]})


def read_config(config: RunConfig) -> dict[str, Any]:
    """Return the model's config.json, read without transformers and torch.

    Raises:
        ModelError: there is no such model, or the file is damaged.
    """
    path = model_file(find(config, weights=False), "config.json")
    if path is None:
        advice = "Name a model that was saved by save_pretrained."
        raise ModelError(f"{config.model} has no config.json.", where="model", advice=advice)
    try:
        return dict(json.loads(path.read_bytes()))
    except (TypeError, ValueError) as error:
        what = f"The config.json of {config.model} is damaged: {reason(error)}."
        raise ModelError(what, where="model", advice="Copy or download the model again.") from error


def load_tokenizer(config: RunConfig) -> PreTrainedTokenizerBase:
    """Load the tokenizer that comes with the model.

    Raises:
        ModelError: the model cannot be found, or has no tokenizer.
    """
    source = find(config, weights=False)
    from transformers import AutoTokenizer

    try:
        with quiet():
            tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(**source)
    except Exception as error:
        raise ModelError(
            f"The tokenizer of {config.model} cannot be loaded: {reason(error)}.",
            where="model",
            advice="Save the tokenizer into the folder of the model (tokenizer.save_pretrained).",
        ) from error
    return tokenizer


def padding_id(tokenizer: PreTrainedTokenizerBase) -> int:
    """Return the tokenizer's pad token, else its EOS token, else 0. Padding is masked, so any token works."""
    for token in (tokenizer.pad_token_id, tokenizer.eos_token_id):
        if token is not None:
            return int(token)
    return 0


def local_folder(config: RunConfig) -> Path:
    """Return the folder with the model's safetensors files.

    A model of the hub is downloaded into the hub's cache first.
    """
    from huggingface_hub import snapshot_download

    source = find(config)
    name = source["pretrained_model_name_or_path"]
    if "revision" not in source:
        return Path(name)
    return Path(snapshot_download(name, allow_patterns=["*.safetensors", "*.json"], **_hub_arguments(source)))


def needs_download(config: RunConfig) -> bool:
    """Return whether the weights are on the Hugging Face hub, and not yet on this machine."""
    name = config.model
    if stores.is_uri(name) or os.path.isdir(Path(name).expanduser()) or _is_path(name):
        return False
    return cached_commit(name, config.revision) is None


def model_file(source: Mapping[str, Any], name: str) -> Path | None:
    """Return the local path of a model's file, downloaded if need be, or None if there is none.

    `source` comes from `find`.

    Raises:
        ModelError: the download fails.
    """
    model = source["pretrained_model_name_or_path"]
    if "revision" not in source:
        return Path(model, name) if Path(model, name).exists() else None
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import EntryNotFoundError

    try:
        return Path(hf_hub_download(model, name, **_hub_arguments(source)))
    except EntryNotFoundError:
        return None
    except OSError as error:
        what = f"{name} of {model} cannot be downloaded: {reason(error)}."
        raise ModelError(what, where="model", advice="Check the network and HF_TOKEN.") from error


def _is_path(name: str) -> bool:
    """Return whether the name can only be a path, and not that of a model on the hub."""
    return name.startswith(("/", ".", "~")) or name.count("/") > 1


def _hub_arguments(source: Mapping[str, Any]) -> dict[str, Any]:
    return {key: source[key] for key in ("revision", "local_files_only")}
