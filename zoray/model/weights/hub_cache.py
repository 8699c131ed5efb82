"""This machine's cache of the Hugging Face hub: what it has of a commit, and what killed downloads have left."""

from __future__ import annotations

import json
import re
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from filelock import FileLock

from zoray.system.deleting import Proof, remove_file

SMALL_FILES = (
    "config.json",
    "adapter_config.json",
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
)
"""The files that transformers looks for beside the weights. Offline, it would do without those that are not cached."""


def has_whole(name: str, revision: str | None) -> bool:
    """Return whether the revision is a commit, and the model and its tokenizer can be loaded without the hub."""
    if not re.fullmatch("[0-9a-f]{40}", revision or ""):
        return False
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # loading says what is wrong
        tokenizer = _look_up(name, revision, "tokenizer.json")
        if isinstance(tokenizer, str) and all(is_known(name, revision, file) for file in SMALL_FILES):
            folder = Path(tokenizer).parent
            if (folder / "model.safetensors").exists():
                return True
            shards = json.loads((folder / "model.safetensors.index.json").read_bytes())["weight_map"].values()
            return all((folder / shard).exists() for shard in set(shards))
    return False


def is_known(name: str, revision: str | None, file: str) -> bool:
    """Return whether the cache has a file, or has noted that the commit lacks it."""
    return _look_up(name, revision, file) is not None


def _look_up(name: str, revision: str | None, file: str) -> object:
    from huggingface_hub import try_to_load_from_cache

    return try_to_load_from_cache(name, file, revision=revision)


def remove_partial_files(name: str, own: Container[str] = ()) -> None:
    """Delete the partial files of a model that nobody is writing. The hub's client neither resumes nor deletes them.

    Args:
        own: Paths of the files that a download of this process had open when it was ended.
    """
    from huggingface_hub import constants

    cache = Path(constants.HF_HUB_CACHE)
    repository = f"models--{name.replace('/', '--')}"
    for partial in (cache / repository / "blobs").glob("*.incomplete"):
        etag = partial.name.partition(".")[0]
        if proof := Proof.made(partial) if str(partial.resolve()) in own else Proof.by_age(partial):
            with suppress(OSError), FileLock(cache / ".locks" / repository / f"{etag}.lock", timeout=0):
                remove_file(partial, proof)
