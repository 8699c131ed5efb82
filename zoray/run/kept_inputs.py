"""A run's own copies of the adapter that it continues, and of its tokenizer with the chat template.

Each is in `inputs/KIND-DIGEST/`, named by the digest of its files. The original is read as long as it has that digest,
because replicas may not see the run's folder. So either of the two may be lost.
"""

from __future__ import annotations

import hashlib
import logging
import re
import shutil
from pathlib import Path
from typing import Literal

from zoray.errors import ModelError
from zoray.model.weights.adapter_source import weight_file
from zoray.model.weights.bucket import ADAPTER_CONFIG
from zoray.model.weights.hub_cache import has_whole
from zoray.model.weights.source import matching_files, tokenizer_keys
from zoray.run.folder import RunFolder, StorageError
from zoray.run_file.uploads import INPUTS
from zoray.schema import RunConfig
from zoray.schema.replica_keys import AdapterKeys, SourceKeys
from zoray.system import files as stores
from zoray.system.deleting import Proof

_log = logging.getLogger(__name__)

Kind = Literal["adapter", "tokenizer"]

COPY_NAME = re.compile(r"(adapter|tokenizer)-[0-9a-f]{16}")

_NAMED_TEMPLATES = "additional_chat_templates"

_TOKENIZER_FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "*vocab.json",
    "vocab-???.json",
    "vocab.txt",
    "dict.txt",
    "merges.txt",
    "bpe.codes",
    "tekken.json",
    "tokenizer.model.*",
    "*.model",
    "*.spm",
    "*.tiktoken",
    "tokenization_*.py",
    "chat_template.jinja",
    "chat_template.json",
    f"{_NAMED_TEMPLATES}/*.jinja",
)


def keep_inputs(folder: RunFolder, config: RunConfig) -> None:
    """Copy the inputs of a run that has no ledger yet, in place of those of an earlier start."""
    copies = [keep(folder, "adapter", config.adapter_keys)] if config.adapter_keys else []
    copies.append(keep(folder, "tokenizer", tokenizer_keys(config.model_keys)))
    for name in filter(COPY_NAME.fullmatch, folder.store.names(INPUTS)):
        if (place := folder.store.locate(f"{INPUTS}/{name}")) not in copies:
            stores.delete(place, Proof.of_job(folder.address))


def keep(folder: RunFolder, kind: Kind, source: SourceKeys) -> str:
    """Copy one input into a run, and return the copy's path or URI.

    Raises:
        ModelError: It cannot be found.
        StorageError: It cannot be copied.
    """
    try:
        files = _files(kind, source)
        place = folder.store.locate(f"{INPUTS}/{kind}-{_digest(files)}")
        if kind == "tokenizer":  # transformers corrects some tokenizers by the model's settings beside them
            files |= {file.name: file for file in matching_files(source, ["config.json", ADAPTER_CONFIG])}
        for name, file in files.items():
            with stores.new_files(f"{place}/{name}".rpartition("/")[0]) as staging:
                shutil.copyfile(file, staging / file.name)
    except OSError as error:
        what = f"The run cannot keep a copy of its {kind}: {error}."
        raise StorageError(what, where=folder.address, advice="make room there, or fix the storage") from error
    return place


def copy_of(folder: RunFolder, kind: Kind) -> str | None:
    """Return the path or URI of a run's copy. It may have none."""
    matches = filter(None, map(COPY_NAME.fullmatch, folder.store.names(INPUTS)))
    names = (f"{INPUTS}/{match[0]}" for match in matches if match[1] == kind)
    # Some buckets go on listing a folder whose objects are deleted.
    return next((folder.store.locate(name) for name in names if folder.store.names(name)), None)


def with_kept_adapter(folder: RunFolder, config: RunConfig, stored: RunConfig) -> RunConfig:
    """Return the configuration with the run's copy in place of an adapter that is gone or has changed.

    Args:
        stored: The run's configuration without overrides. An adapter that an override names stays.
    """
    source = config.adapter_keys
    copy = copy_of(folder, "adapter") if source and source == stored.adapter_keys else None
    if source is None or copy is None or not _intact_folder("adapter", copy) or _has_files_of(copy, "adapter", source):
        return config
    _log.warning("the adapter %s is gone or has changed: the run's own copy is used", stores.shown(source.model))
    return config.model_copy(update={"from_adapter": copy, "from_adapter_revision": None})


def with_kept_tokenizer(folder: RunFolder, config: RunConfig) -> RunConfig:
    """Return the configuration for this process, with the run's copy in place of a tokenizer that has changed.

    Raises:
        ModelError: It has changed, and the copy is damaged.
    """
    copy = copy_of(folder, "tokenizer")
    if copy is None:
        return config
    local = _intact_folder("tokenizer", copy)
    change = _tokenizer_change(copy, config)
    if not change:
        return config
    if local is None:
        advice = "Restore either of them. To take the present tokenizer unchecked, delete the copy."
        raise ModelError(f"The run's copy of its tokenizer cannot be used, and {change}.", where=copy, advice=advice)
    _log.warning("%s: the run's own copy is used", change)
    return config.with_tokenizer_copy(local)


def warn_of_other_tokenizer(folder: RunFolder, config: RunConfig) -> None:
    """Warn before a resume, whose replicas read the original. They refuse one that gives the data other tokens."""
    if (copy := copy_of(folder, "tokenizer")) and (change := _tokenizer_change(copy, config)):
        _log.warning("%s. Replicas read them as they are now; exports get the first ones, in %s", change, copy)


def _tokenizer_change(copy: str, config: RunConfig) -> str:
    """Say whose tokenizer differs from the run's, if it does. A missing model is reported by what loads it."""
    try:
        source = tokenizer_keys(config.model_keys)
        if has_whole(source.model, source.revision):  # a commit's files do not change, and listing them asks the hub
            return ""
        if copy.endswith(_digest(_files("tokenizer", source))):
            return ""
    except ModelError:
        return ""
    return f"the tokenizer's or chat template's files in {stores.shown(source.model)} are not those of the run's start"


def _intact_folder(kind: Kind, copy: str) -> str | None:
    """Return a local folder with a copy's files, or None, with a warning, if they are not intact."""
    try:
        local = stores.local_copy(copy)
    except OSError as error:
        _log.warning("the run's copy of its %s cannot be read: %s", kind, error)
        return None
    if _has_files_of(copy, kind, AdapterKeys(local, None, trust_remote_code=False)):
        return local
    _log.warning("the run's copy of its %s is damaged: %s", kind, copy)
    return None


def _has_files_of(copy: str, kind: Kind, source: SourceKeys) -> bool:
    try:
        return copy.endswith(_digest(_files(kind, source)))
    except (ModelError, OSError):
        return False


def _files(kind: Kind, source: SourceKeys) -> dict[str, Path]:
    """Return an input's files by their relative names. An adapter may have a tokenizer of its own."""
    files = matching_files(source, _TOKENIZER_FILES)
    if kind == "adapter":
        assert isinstance(source, AdapterKeys)
        files += [*matching_files(source, [ADAPTER_CONFIG, "id2label.json"]), weight_file(source)]
    return {"/".join(file.parts[-2:]) if file.parent.name == _NAMED_TEMPLATES else file.name: file for file in files}


def _digest(files: dict[str, Path]) -> str:
    digest = hashlib.sha256()
    for name in sorted(files):
        with files[name].open("rb") as stream:
            digest.update(name.encode() + hashlib.file_digest(stream, "sha256").digest())
    return digest.hexdigest()[:16]
