"""Where a model is: in a folder, on an object store, or on the Hugging Face hub."""

from __future__ import annotations

import hashlib
import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from filelock import FileLock

from zoray import stores
from zoray.config import RunConfig
from zoray.errors import ModelError, reason, shorten

_OTHER_WEIGHTS = (".bin", ".pt", ".pth", ".h5", ".msgpack", ".ckpt", ".onnx", ".gguf")


def find(config: RunConfig, *, weights: bool = True) -> dict[str, Any]:
    """The arguments of `from_pretrained` that say where the model is. From an object store it is downloaded first.

    Args:
        weights: download the weights too, and not the description alone.

    Raises:
        ModelError: there is no such model.
    """
    name = str(_download(config.model, weights)) if stores.is_uri(config.model) else config.model
    folder = Path(name).expanduser()
    code = {"trust_remote_code": config.trust_remote_code}
    if os.path.isdir(folder):  # a Path raises an error in another user's closed folder
        files = sorted(folder.iterdir())
        _require_config([file.name for file in files], str(folder))
        if closed := [file.name for file in files if not os.access(file, os.R_OK)]:
            advice = f"Let everyone read them: `chmod -R a+rX {folder}`."
            raise ModelError(
                f"The folder {folder} has unreadable files: {shorten(closed)}.", where="model", advice=advice
            )
        return {**code, "pretrained_model_name_or_path": str(folder)}
    if os.path.exists(folder) or name.startswith(("/", ".", "~")) or name.count("/") > 1:
        advice = "Name a folder made by save_pretrained, or a model on the Hugging Face hub."
        raise ModelError(f"{folder} is not a folder.", where="model", advice=advice)
    return {**code, "pretrained_model_name_or_path": name, "local_files_only": _is_only_in_cache(name)}


def local_folder(config: RunConfig) -> Path:
    """The folder with the model's safetensors files. A model of the hub is downloaded into the hub's cache first."""
    from huggingface_hub import snapshot_download

    source, files = find(config), ["*.safetensors", "*.json"]
    if Path(name := source["pretrained_model_name_or_path"]).is_dir():
        return Path(name)
    return Path(snapshot_download(name, allow_patterns=files, local_files_only=source["local_files_only"]))


def must_be_downloaded(config: RunConfig) -> bool:
    """Whether the weights are on the Hugging Face hub, and not yet on this machine."""
    from huggingface_hub import try_to_load_from_cache

    if stores.is_uri(config.model) or os.path.isdir(Path(config.model).expanduser()):
        return False
    names = [f"{start}{end}" for start in ("model.safetensors", "pytorch_model.bin") for end in ("", ".index.json")]
    with suppress(ValueError):  # it is the path of a folder that is not there
        return not any(isinstance(try_to_load_from_cache(config.model, name), str) for name in names)
    return False


def digest_of_files(config: RunConfig) -> int:
    """A digest of the model's weights as they lie on disk, below 2^63. The hub's name for a version counts as one."""
    place = find(config)["pretrained_model_name_or_path"]
    found = hashlib.sha256()
    if Path(place).is_dir():
        for path in sorted(each for each in Path(place).iterdir() if each.suffix in (".safetensors", *_OTHER_WEIGHTS)):
            with path.open("rb") as file:
                found.update(hashlib.file_digest(file, "sha256").digest())
    else:
        from transformers import AutoConfig

        found.update(str(AutoConfig.from_pretrained(**find(config))._commit_hash).encode())
    return int.from_bytes(found.digest()[:8], "little") >> 1


def _download(uri: str, weights: bool) -> Path:
    """A local copy of a model, made once per machine and shared by its processes."""
    files = [file for file in _list_files(uri) if weights or not file.name.endswith((".safetensors", *_OTHER_WEIGHTS))]
    folder = stores.cache_root() / "models" / hashlib.sha256(str(files).encode()).hexdigest()[:32]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with FileLock(f"{folder}.lock"):
            if not (folder / "config.json").exists():
                with stores.new_files(str(folder), last="config.json") as new:
                    stores.download(files, new)
    except OSError as error:
        advice = "Check the network, and set ZORAY_CACHE to a folder with room."
        raise ModelError(f"The model cannot be downloaded: {error}.", where="model", advice=advice) from error
    return folder


def _list_files(uri: str) -> list[stores.File]:
    """The files of a model on an object store; weights in other formats only if there are no safetensors."""
    try:
        files = stores.list_files(uri)
    except stores.StoreError as error:
        raise ModelError(f"{error.what}.", where="model", advice=error.advice) from error
    _require_config([file.name for file in files], stores.shown(uri))
    if any(file.name.endswith(".safetensors") for file in files):
        return [file for file in files if not file.name.endswith(_OTHER_WEIGHTS)]
    return files


def _require_config(names: list[str], folder: str) -> None:
    if "config.json" not in names:
        adapter = "It is an adapter of peft: merge it into its base model (merge_and_unload) and save that."
        raise ModelError(
            f"The folder {folder} has no config.json; it has {shorten(names) if names else 'nothing'}.",
            where="model",
            advice=adapter if "adapter_config.json" in names else "Name a folder made by save_pretrained.",
        )


def _is_only_in_cache(name: str) -> bool:
    """Ask the hub for a model once: `from_pretrained` would try for half a minute. True if only the cache has it."""
    from huggingface_hub import HfApi, try_to_load_from_cache

    cached = False
    try:
        cached = isinstance(try_to_load_from_cache(name, "config.json"), str)
        if HfApi().model_info(name, timeout=10).gated:
            HfApi().auth_check(name)
    except Exception as error:
        if isinstance(error, ValueError) or not cached:
            raise ModelError(
                f"{name} is neither a folder nor a model on the Hugging Face hub: {reason(error)}.",
                where="model",
                advice="Check the name, the network and (for a gated model) HF_TOKEN; or name a local folder. Relative "
                "paths begin beside the run file, or where the command runs.",
            ) from error
        return True
    return False


@contextmanager
def quiet() -> Iterator[None]:
    """Without the progress bars, reports and warnings of `transformers`."""
    from transformers.utils import logging

    reports: Any = logging
    level, bars = reports.get_verbosity(), reports.is_progress_bar_enabled()
    reports.set_verbosity_error()
    reports.disable_progress_bar()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        reports.set_verbosity(level)
        if bars:
            reports.enable_progress_bar()
