"""Where a model is: in a folder, on an object store, or on the Hugging Face hub."""

from __future__ import annotations

import hashlib
import json
import os
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from filelock import FileLock

from zoray import stores
from zoray.errors import ModelError, reason, shorten
from zoray.models.hub import WEIGHTS, cached_commit, find_snapshot
from zoray.schema import RunConfig

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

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
    if os.path.exists(folder) or _is_path(name):
        advice = "Name a folder made by save_pretrained, or a model on the Hugging Face hub."
        raise ModelError(f"{folder} is not a folder.", where="model", advice=advice)
    commit, only_in_cache = find_snapshot(name, config.revision, weights=weights)
    return {**code, "pretrained_model_name_or_path": name, "revision": commit, "local_files_only": only_in_cache}


def pin_revision(config: RunConfig) -> RunConfig:
    """The configuration of a new run: if its model is on the hub, with the commit that the hub has now as `revision`.

    Raises:
        ModelError: there is no such model, or no such revision.
    """
    source = find(config, weights=False)
    if "revision" not in source:
        return config
    # Only a download by the name of a branch tells the cache its commit, which a run without a network needs.
    _file({**source, "revision": config.revision}, "config.json")
    return config.model_copy(update={"revision": source["revision"]})


def read_config(config: RunConfig) -> dict[str, Any]:
    """The model's config.json, read without transformers and torch.

    Raises:
        ModelError: there is no such model, or the file is damaged.
    """
    path = _file(find(config, weights=False), "config.json")
    if path is None:
        advice = "Name a model that was saved by save_pretrained."
        raise ModelError(f"{config.model} has no config.json.", where="model", advice=advice)
    try:
        return dict(json.loads(path.read_bytes()))
    except (TypeError, ValueError) as error:
        what = f"The config.json of {config.model} is damaged: {reason(error)}."
        raise ModelError(what, where="model", advice="Copy or download the model again.") from error


def load_tokenizer(config: RunConfig) -> PreTrainedTokenizerBase:
    """The tokenizer that comes with the model.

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
    """The token to pad with: the tokenizer's own, else its end of text, else 0. Padding is masked: any token does."""
    tokens = (tokenizer.pad_token_id, tokenizer.eos_token_id)
    return int(next((token for token in tokens if token is not None), 0))


def local_folder(config: RunConfig) -> Path:
    """The folder with the model's safetensors files. A model of the hub is downloaded into the hub's cache first."""
    from huggingface_hub import snapshot_download

    source = find(config)
    name = source["pretrained_model_name_or_path"]
    if "revision" not in source:
        return Path(name)
    return Path(snapshot_download(name, allow_patterns=["*.safetensors", "*.json"], **_of_hub(source)))


def weight_files(config: RunConfig) -> list[Path]:
    """The files from which transformers reads the weights. Those of a model on the hub are downloaded first.

    Raises:
        ModelError: there are none, or one is missing.
    """
    source = find(config)
    first = next(filter(None, (_file(source, name) for name in WEIGHTS)), None)
    files = [first]
    if first is not None and first.suffix == ".json":
        names = set(json.loads(first.read_bytes())["weight_map"].values())
        files = [_file(source, name) for name in sorted(names)]
    if None in files:
        advice = "Copy or download the model again."
        raise ModelError(f"The model {config.model} lacks a file of weights.", where="model", advice=advice)
    return [file for file in files if file is not None]


def must_be_downloaded(config: RunConfig) -> bool:
    """Whether the weights are on the Hugging Face hub, and not yet on this machine."""
    name = config.model
    if stores.is_uri(name) or os.path.isdir(Path(name).expanduser()) or _is_path(name):
        return False
    return cached_commit(name, config.revision) is None


def digest_of_files(config: RunConfig) -> int:
    """A digest of the model's weights as they lie on disk, below 2^63. The commit of a hub model counts as one."""
    source = find(config)
    if "revision" in source:
        return _as_number(hashlib.sha256(source["revision"].encode()).digest())
    files = Path(source["pretrained_model_name_or_path"]).iterdir()
    return digest_of(sorted(file for file in files if file.suffix in (".safetensors", *_OTHER_WEIGHTS)))


def digest_of(files: Iterable[Path]) -> int:
    """A digest of the content of files, below 2^63."""
    digest = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return _as_number(digest.digest())


def _as_number(digest: bytes) -> int:
    return int.from_bytes(digest[:8], "little") >> 1


def _is_path(name: str) -> bool:
    """Whether no model on the hub can have this name."""
    return name.startswith(("/", ".", "~")) or name.count("/") > 1


def _of_hub(source: Mapping[str, Any]) -> dict[str, Any]:
    return {key: source[key] for key in ("revision", "local_files_only")}


def _file(source: Mapping[str, Any], name: str) -> Path | None:
    """A file of the model that `find` has found, on this machine; None if it has no such file."""
    model = source["pretrained_model_name_or_path"]
    if "revision" not in source:
        return Path(model, name) if Path(model, name).exists() else None
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import EntryNotFoundError

    try:
        return Path(hf_hub_download(model, name, **_of_hub(source)))
    except EntryNotFoundError:
        return None
    except OSError as error:
        what = f"{name} of {model} cannot be downloaded: {reason(error)}."
        raise ModelError(what, where="model", advice="Check the network and HF_TOKEN.") from error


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
