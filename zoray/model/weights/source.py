"""Finds a run's model in a folder, on an object store or on the Hugging Face hub, and opens or hashes its files.

Importing this module needs neither torch nor transformers.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, redirect_stderr, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote

from zoray.errors import ModelError, reason, shorten
from zoray.model.weights import hub_cache
from zoray.model.weights.bucket import ADAPTER_CONFIG, WEIGHT_SUFFIXES, is_needed, local_name, require_config
from zoray.model.weights.busy_hub import (
    HubBusy,
    count_waits_as_progress,
    does_not_answer,
    is_busy,
    status_of,
    telling_busy,
)
from zoray.model.weights.diagnosis import SAVE_TOKENIZER, cause_in_tokenizer
from zoray.model.weights.quiet import quiet
from zoray.schema import RunConfig
from zoray.schema.replica_keys import AdapterKeys, SourceKeys
from zoray.system import presence

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

WEIGHTS = ("model.safetensors", "model.safetensors.index.json", "pytorch_model.bin", "pytorch_model.bin.index.json")
"""The files that have a checkpoint's weights or list them, in the order in which transformers looks for them."""

_VOCABULARIES = ("tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt", "spiece.model")

_TIMEOUT_SECONDS = 10.0

_confirmed: set[tuple[str, str]] = set()
"""Models and commits that the hub has confirmed to this process. Loading a model looks for it about eight times."""

_unasked: set[tuple[str, str]] = set()
"""Those that this process loads from the cache without asking the hub. It may still fetch a further file of them."""


def find(config: SourceKeys, *, weights: bool = True) -> dict[str, Any]:
    """Return the model's source: the arguments of `from_pretrained` that say where it is.

    Only a model on the hub has a `revision`. A model on an object store is downloaded first.

    Args:
        weights: Whether the weights are needed too, and not only the config and the tokenizer.

    Raises:
        ModelError: There is no such model.
    """
    name = local_name(config.model, weights)
    folder = Path(name).expanduser()
    is_whole = not isinstance(config, AdapterKeys)
    code = {"trust_remote_code": config.trust_remote_code}
    if os.path.isdir(folder):  # Path.is_dir raises PermissionError under another user's private folder
        check_folder(folder)
        if is_whole and not presence.exists(folder / "config.json"):
            advice = (
                "To continue it, name it as from_adapter, and its base model as model. As any other model, merge it "
                "into its base model (merge_and_unload) and save that."
            )
            raise ModelError(f"{config.model} has no config.json: it is a peft adapter.", where="model", advice=advice)
        return {**code, "pretrained_model_name_or_path": str(folder)}
    if os.path.exists(folder) or is_path(name):
        advice = "Name a folder made by save_pretrained, or a model on the Hugging Face hub."
        raise ModelError(f"{folder} is not a folder.", where="model", advice=advice)
    if not config.trust_remote_code and hub_cache.has_whole(name, config.revision):
        _unasked.add((name, str(config.revision)))
        return {**code, "pretrained_model_name_or_path": name, "revision": config.revision, "local_files_only": True}
    commit, only_in_cache = find_snapshot(name, config.revision, weights=weights and is_whole)
    return {**code, "pretrained_model_name_or_path": name, "revision": commit, "local_files_only": only_in_cache}


def check_folder(folder: Path) -> None:
    """Raise ModelError if a local folder has no model or adapter, or has files that this user cannot read."""
    files = sorted(folder.iterdir())
    require_config([file.name for file in files], str(folder))
    if dangling := [file.name for file in files if os.path.islink(file) and not os.path.exists(file)]:
        what = f"The folder {folder} has links to files that cannot be reached: {shorten(dangling)}."
        raise ModelError(what, where="model", advice="Copy the model with the files behind its links: `cp -rL`.")
    unreadable = [file.name for file in files if not os.access(file, os.R_OK)]
    if unreadable:
        what = f"The folder {folder} has unreadable files: {shorten(unreadable)}."
        advice = f"Let everyone read them: `chmod -R a+rX {folder}`."
        raise ModelError(what, where="model", advice=advice)


def pin_revision(config: RunConfig) -> RunConfig:
    """Return the configuration of a new run, with the hub's current commit as the revision of each model there.

    Raises:
        ModelError: There is no such model, or no such revision.
    """
    commits = {"revision": _commit_of(config.model_keys)}
    if teacher := config.teacher_keys:
        with about_teacher():
            commits["teacher_revision"] = _commit_of(teacher)
    if adapter := config.adapter_keys:
        with about("from_adapter"):
            commits["from_adapter_revision"] = _commit_of(adapter, ADAPTER_CONFIG)
    return config.model_copy(update={name: commit for name, commit in commits.items() if commit})


def _commit_of(config: SourceKeys, settings_file: str = "config.json") -> str | None:
    source = find(config, weights=False)
    if "revision" not in source:
        return None
    # The cache records a branch's commit only when a file is downloaded by the branch's name. Offline runs need it.
    model_file({**source, "revision": config.revision}, settings_file)
    if settings_file == "config.json" and not source["local_files_only"]:
        for name in hub_cache.SMALL_FILES:  # so that the cache knows which of them the commit lacks
            with suppress(ModelError):  # loading says so if it needs the file
                model_file(source, name)
    return str(source["revision"])


def about_teacher() -> AbstractContextManager[None]:
    """Let the errors of a model name the key `teacher`."""
    return about("teacher")


@contextmanager
def about(key: str) -> Iterator[None]:
    """Let the errors of a model name another key, and the key of its revision."""
    try:
        yield
    except ModelError as error:
        error.where = re.sub(r"^model\b", key, error.where or "model").replace(" revision", f" {key}_revision")
        raise


def read_config(config: SourceKeys) -> dict[str, Any]:
    """Return the model's config.json, read without transformers and torch.

    Raises:
        ModelError: There is no such model, or the file is damaged.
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


def has_remote_code(config: SourceKeys) -> bool:
    """Return whether making the model, also without its weights, would run code that comes with it."""
    return config.trust_remote_code and "auto_map" in read_config(config)


def tokenizer_keys(config: SourceKeys) -> SourceKeys:
    """Return where a run's tokenizer is. One that was saved with an adapter has the chat template of its training."""
    if config.tokenizer_copy:
        return AdapterKeys(config.tokenizer_copy, None, config.trust_remote_code)  # it may lack config.json too
    if config.adapter_keys is None:
        return config
    with about("from_adapter"):
        source = find(config.adapter_keys, weights=False)
        has_tokenizer = any(model_file(source, name) for name in _VOCABULARIES)
    return config.adapter_keys if has_tokenizer else config


def load_tokenizer(config: SourceKeys) -> PreTrainedTokenizerBase:
    """Load the tokenizer that comes with the model, or with the adapter that the run continues.

    Raises:
        ModelError: The model cannot be found, or has no tokenizer.
    """
    origin = tokenizer_keys(config)
    source = find(origin, weights=False)
    from transformers import AutoConfig, AutoTokenizer

    try:
        with quiet(), telling_busy(origin.model):
            if origin is not config:  # transformers may choose the class by the model's type
                source["config"] = AutoConfig.from_pretrained(**find(config, weights=False))
            tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(**source)
    except HubBusy:
        raise
    except Exception as error:
        cause = cause_in_tokenizer(source["pretrained_model_name_or_path"], error)
        what = f"The tokenizer of {origin.model} cannot be loaded. {cause.what}."
        raise ModelError(what, where="model", advice=cause.advice) from error
    return tokenizer


def require_vocabulary(name: str, tokenizer: PreTrainedTokenizerBase) -> None:
    """Refuse the tokenizer that transformers makes for a model without one. It knows no word."""
    if len(tokenizer) >= 256:  # listing a real vocabulary takes long
        return
    ordinary = tokenizer.get_vocab().keys() - tokenizer.all_special_tokens
    if len(ordinary) <= 1:  # T5's has its space
        raise ModelError(f"{name} has no tokenizer, or one without words.", where="model", advice=SAVE_TOKENIZER)


def padding_id(tokenizer: PreTrainedTokenizerBase) -> int:
    """Return the tokenizer's pad token, else its EOS token, else 0. Padding is masked, so any token works."""
    for token in (tokenizer.pad_token_id, tokenizer.eos_token_id):
        if token is not None:
            return int(token)
    return 0


def local_folder(config: SourceKeys) -> Path:
    """Return the folder with the model's safetensors files. A model of the hub is downloaded first."""
    from huggingface_hub import snapshot_download

    source = find(config)
    name = source["pretrained_model_name_or_path"]
    if "revision" not in source:
        return Path(name)
    is_local = not _has_hub(source)
    patterns = ["*.safetensors", "*.json"]
    with telling_busy(name):
        return Path(
            snapshot_download(name, allow_patterns=patterns, revision=source["revision"], local_files_only=is_local)
        )


def needs_download(config: SourceKeys) -> bool:
    """Return whether the weights are on the Hugging Face hub, and not yet on this machine."""
    name = config.model
    if os.path.isdir(Path(name).expanduser()) or is_path(name):
        return False
    return cached_commit(name, config.revision) is None


def model_file(source: Mapping[str, Any], name: str) -> Path | None:
    """Return the local path of a file of the source from `find`, downloaded if need be, or None if there is none.

    Raises:
        ModelError: The download fails.
    """
    model = source["pretrained_model_name_or_path"]
    if "revision" not in source:
        return Path(model, name) if presence.exists(Path(model, name)) else None
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import EntryNotFoundError

    try:
        is_local = source["local_files_only"]
        if (model, source["revision"]) in _unasked:
            is_local = hub_cache.is_known(model, source["revision"], name)
        if not is_local:
            count_waits_as_progress()
        with telling_busy(model):
            return Path(hf_hub_download(model, name, revision=source["revision"], local_files_only=is_local))
    except EntryNotFoundError:
        return None
    except OSError as error:
        what = f"{name} of {model} cannot be downloaded: {reason(error)}."
        raise ModelError(what, where="model", advice="Check the network and HF_TOKEN.") from error


def matching_files(config: SourceKeys, patterns: Collection[str]) -> list[Path]:
    """Return a model's files whose names match a pattern, or raise ModelError. Those on the hub are downloaded."""
    source = find(config, weights=False)
    if "revision" in source and _has_hub(source):
        from huggingface_hub import snapshot_download

        try:
            # It shows progress bars also for files that are here already.
            with redirect_stderr(io.StringIO()), telling_busy(config.model):
                snapshot_download(config.model, revision=source["revision"], allow_patterns=["config.json", *patterns])
        except OSError as error:
            what = f"The files of {config.model} cannot be downloaded: {reason(error)}."
            raise ModelError(what, where="model", advice="Check the network and HF_TOKEN.") from error
    settings = model_file(source, "config.json") or model_file(source, ADAPTER_CONFIG)
    assert settings is not None
    return sorted({file for pattern in patterns for file in settings.parent.glob(pattern) if presence.is_file(file)})


def _has_hub(source: Mapping[str, Any]) -> bool:
    """Return whether the hub can be asked for further files of a model. `find` may have had no need to try it."""
    name, commit = source["pretrained_model_name_or_path"], source["revision"]
    if (name, commit) in _unasked:
        return not find_snapshot(name, commit, weights=False).only_in_cache
    return not source["local_files_only"]


def is_path(name: str) -> bool:
    """Return whether the name can only be a path or a URI, and not that of a model on the hub."""
    return name.startswith(("/", ".", "~")) or name.count("/") > 1


# Weight files


def weight_files(config: SourceKeys) -> list[Path]:
    """Return the files from which transformers reads the weights. Those of a model on the hub are downloaded first.

    Raises:
        ModelError: There are none, or one is missing.
    """
    source = find(config)
    for name in WEIGHTS:
        path = model_file(source, name)
        if path is None:
            continue
        if path.suffix != ".json":
            return [path]
        shard_names = sorted(set(json.loads(path.read_bytes())["weight_map"].values()))
        shards = [model_file(source, shard_name) for shard_name in shard_names if is_needed(shard_name)]
        if None in shards:
            break
        return [shard for shard in shards if shard is not None]
    advice = "Copy or download the model again."
    raise ModelError(f"The model {config.model} lacks a weight file.", where="model", advice=advice)


def digest_of_weights(config: SourceKeys) -> int:
    """Return a 63-bit digest of the model's weight files. For a model on the hub it is that of the commit."""
    source = find(config)
    if "revision" in source:
        return _to_63_bits(hashlib.sha256(source["revision"].encode()).digest())
    files = Path(source["pretrained_model_name_or_path"]).iterdir()
    return digest_of(sorted(file for file in files if file.suffix in WEIGHT_SUFFIXES))


def digest_of(files: Iterable[Path]) -> int:
    """Return a 63-bit digest of the contents of files."""
    return digest_of_hashes(map(hash_file, files))


def hash_file(path: Path) -> bytes:
    """Return the SHA-256 digest of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def digest_of_hashes(hashes: Iterable[bytes]) -> int:
    """Return `digest_of` files, from the `hash_file` of each."""
    return _to_63_bits(hashlib.sha256(b"".join(hashes)).digest())


def _to_63_bits(digest: bytes) -> int:
    """Return a number that fits an int64 tensor."""
    return int.from_bytes(digest[:8], "little") >> 1


# The hub, and this machine's cache of it


class Snapshot(NamedTuple):
    """A commit of a model, and whether only the cache has it, because the hub does not answer."""

    commit: str
    only_in_cache: bool


def find_snapshot(name: str, revision: str | None, *, weights: bool = True) -> Snapshot:
    """Ask the hub for a model; if that fails, use the cache. `from_pretrained` would retry for every file.

    Args:
        revision: A branch, a tag or a commit. None means `main`.
        weights: Whether the cache counts only if it has the weights too.

    Raises:
        ModelError: Neither has the model.
    """
    if revision is not None and (name, revision) in _confirmed:
        return Snapshot(revision, only_in_cache=False)
    cached = cached_commit(name, revision, weights=weights)
    try:
        return Snapshot(_ask_hub(name, revision, retry=not cached), only_in_cache=False)
    except Exception as error:
        if cached:
            return Snapshot(cached, only_in_cache=True)
        raise _hub_error(name, revision, error) from error


def cached_commit(name: str, revision: str | None, *, weights: bool = True) -> str | None:
    """Return the commit of which this machine has the settings and, if `weights` is set, the weights."""
    from huggingface_hub import try_to_load_from_cache

    with suppress(ValueError):  # no model can have this name
        path = try_to_load_from_cache(name, "config.json", revision=revision)
        if not isinstance(path, str):
            path = try_to_load_from_cache(name, ADAPTER_CONFIG, revision=revision)
        if isinstance(path, str):
            folder = Path(path).parent
            if not weights or any(presence.exists(folder / file) for file in WEIGHTS):
                return folder.name
    return None


def _ask_hub(name: str, revision: str | None, retry: bool) -> str:
    from huggingface_hub import HfApi, utils

    hub: Any = utils  # type checkers do not see its lazy exports
    hub.validate_repo_id(name)
    count_waits_as_progress()
    url = f"{HfApi().endpoint}/api/models/{name}" + (f"/revision/{quote(revision, safe='')}" if revision else "")
    retries: Any = {"max_retries": 2} if retry else {"retry_on_exceptions": (), "retry_on_status_codes": ()}
    # `HfApi.model_info` does not retry, and all replicas of a run ask at the same time.
    reply = hub.http_backoff("GET", url, headers=hub.build_hf_headers(), timeout=_TIMEOUT_SECONDS, **retries)
    hub.hf_raise_for_status(reply)
    info = reply.json()
    if info.get("gated"):
        HfApi().auth_check(name)
    _confirmed.add((name, info["sha"]))
    return str(info["sha"])


def _hub_error(name: str, revision: str | None, error: Exception) -> ModelError:
    response = getattr(error, "response", None)
    if is_busy(response) or "Timeout" in type(error).__name__:
        return does_not_answer(name, error)
    if type(error).__name__ == "GatedRepoError":
        advice = "Ask for access on the model's page, and set HF_TOKEN on every machine to a token of that account."
        return ModelError(f"{name} is gated, and this machine has no access to it.", where="model", advice=advice)
    if revision is not None and status_of(response) == 404 and type(error).__name__ != "RepositoryNotFoundError":
        what = f"The Hugging Face hub has no revision {revision} of {name}."
        return ModelError(what, where="model and revision", advice="Name a branch, a tag or a commit of that model.")
    model = name if revision is None else f"{name} (revision {revision})"
    return ModelError(
        f"{model} is neither a folder nor a model on the Hugging Face hub: {reason(error)}.",
        where="model",
        advice="Check the name, the network and (for a gated model) HF_TOKEN; or name a local folder. Relative "
        "paths begin beside the run file, or where the command runs.",
    )
