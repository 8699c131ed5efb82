"""A model on an object store: which of its files are needed, and this machine's copy of them."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

from zoray.errors import ModelError, shorten
from zoray.model.weights.bucket_copy import copy_missing
from zoray.model.weights.diagnosis import advice_for_folder
from zoray.system import files as stores

_OTHER_FORMATS = (".bin", ".pt", ".pth", ".h5", ".msgpack", ".ckpt", ".onnx", ".gguf")

WEIGHT_SUFFIXES = (".safetensors", *_OTHER_FORMATS)

ADAPTER_CONFIG = "adapter_config.json"

_listing: ContextVar[Callable[[str], list[stores.File]]] = ContextVar("listing")

_skipped: ContextVar[frozenset[str]] = ContextVar("skipped", default=frozenset())


@contextmanager
def skipping_files(names: frozenset[str]) -> Iterator[None]:
    """Neither download nor open the weight files of these names during the block."""
    token = _skipped.set(names)
    try:
        yield
    finally:
        _skipped.reset(token)


def is_needed(name: str) -> bool:
    """Return whether a file is not among those of `skipping_files`."""
    return name not in _skipped.get()


@contextmanager
def listing_once() -> Iterator[None]:
    """List each model's files only once during the block. Loading asks for them dozens of times."""
    token = _listing.set(cache(stores.list_files))
    try:
        yield
    finally:
        _listing.reset(token)


def local_name(name: str, weights: bool) -> str:
    """Return a path or a name on the hub as it is, and for a URI the folder of `download_folder`."""
    return str(download_folder(name, weights)) if stores.is_uri(name) else name


def restore_name(model: Any, name: str) -> None:
    """Undo `local_name` in a loaded model: once saved, it must not name a folder of this machine's cache."""
    if stores.is_uri(name):
        model.name_or_path = model.config._name_or_path = stores.shown(name)


def download_folder(uri: str, weights: bool) -> Path:
    """Return a local copy of a model, with or without its weights. All processes of a machine share it.

    Raises:
        ModelError: There is no model at `uri`, or the download fails.
    """
    files = [file for file in list_files(uri) if weights or not file.name.endswith(WEIGHT_SUFFIXES)]
    if not (_folder_of(files) / "config.json").exists():  # a whole copy serves every shard
        files = [file for file in files if is_needed(file.name)]
    folder = _folder_of(files)
    last = "config.json" if any(file.name == "config.json" for file in files) else ADAPTER_CONFIG
    try:
        stores.make_folder(folder)
        if not (folder / last).exists():
            copy_missing(files, folder, last)
    except OSError as error:
        advice = "Check the network, and set ZORAY_CACHE to a folder with room."
        raise ModelError(f"The model cannot be downloaded: {error}.", where="model", advice=advice) from error
    return folder


def is_downloaded(name: str) -> bool:
    """Return whether a model is on an object store, and this machine has a copy of it with its weights."""
    return stores.is_uri(name) and (_folder_of(list_files(name)) / "config.json").exists()


def _folder_of(files: list[stores.File]) -> Path:
    return stores.cache_root() / "models" / hashlib.sha256(str(files).encode()).hexdigest()[:32]


def list_files(uri: str) -> list[stores.File]:
    """Return the files of a model on an object store. If it has safetensors, other weight formats are left out."""
    try:
        files = _listing.get(stores.list_files)(uri)
    except stores.StoreError as error:
        raise ModelError(f"{error.what}.", where="model", advice=error.advice) from error
    require_config([file.name for file in files], stores.shown(uri))
    if any(file.name.endswith(".safetensors") for file in files):
        return [file for file in files if not file.name.endswith(_OTHER_FORMATS)]
    return files


def require_config(names: list[str], folder: str) -> None:
    """Raise ModelError if the names of a folder's files are neither those of a model nor of an adapter."""
    if "config.json" in names or ADAPTER_CONFIG in names:
        return
    advice = advice_for_folder(names)
    what = f"The folder {folder} has no config.json; it has {shorten(names) if names else 'nothing'}."
    raise ModelError(what, where="model", advice=advice)
