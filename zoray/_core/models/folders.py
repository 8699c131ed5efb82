"""Models in folders: local ones, and those on an object store, which are downloaded once per machine."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from filelock import FileLock

from zoray._core import files as stores
from zoray.errors import ModelError, shorten

_OTHER_FORMATS = (".bin", ".pt", ".pth", ".h5", ".msgpack", ".ckpt", ".onnx", ".gguf")

WEIGHT_SUFFIXES = (".safetensors", *_OTHER_FORMATS)


def check_folder(folder: Path) -> None:
    """Raise ModelError if a local folder has no config.json, or has files that this user cannot read."""
    files = sorted(folder.iterdir())
    _require_config([file.name for file in files], str(folder))
    unreadable = [file.name for file in files if not os.access(file, os.R_OK)]
    if unreadable:
        raise ModelError(
            f"The folder {folder} has unreadable files: {shorten(unreadable)}.",
            where="model",
            advice=f"Let everyone read them: `chmod -R a+rX {folder}`.",
        )


def download_folder(uri: str, weights: bool) -> Path:
    """Return a local copy of a model on an object store. All processes of a machine share it.

    Args:
        weights: says whether to download the weights too, and not only the config and the tokenizer.

    Raises:
        ModelError: there is no model at `uri`, or the download fails.
    """
    files = [file for file in list_files(uri) if weights or not file.name.endswith(WEIGHT_SUFFIXES)]
    folder = stores.cache_root() / "models" / hashlib.sha256(str(files).encode()).hexdigest()[:32]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with FileLock(f"{folder}.lock"):
            if not (folder / "config.json").exists():
                with stores.new_files(str(folder), last="config.json") as staging:
                    stores.download(files, staging)
    except OSError as error:
        advice = "Check the network, and set ZORAY_CACHE to a folder with room."
        raise ModelError(f"The model cannot be downloaded: {error}.", where="model", advice=advice) from error
    return folder


def list_files(uri: str) -> list[stores.File]:
    """Return the files of a model on an object store.

    Weights in other formats count only if there are no safetensors.
    """
    try:
        files = stores.list_files(uri)
    except stores.StoreError as error:
        raise ModelError(f"{error.what}.", where="model", advice=error.advice) from error
    _require_config([file.name for file in files], stores.shown(uri))
    if any(file.name.endswith(".safetensors") for file in files):
        return [file for file in files if not file.name.endswith(_OTHER_FORMATS)]
    return files


def _require_config(names: list[str], folder: str) -> None:
    if "config.json" in names:
        return
    if "adapter_config.json" in names:
        advice = "It is a peft adapter: merge it into its base model (merge_and_unload) and save that."
    else:
        advice = "Name a folder made by save_pretrained."
    what = f"The folder {folder} has no config.json; it has {shorten(names) if names else 'nothing'}."
    raise ModelError(what, where="model", advice=advice)
