"""Resolves a model's revision to a commit, on the Hugging Face hub or in this machine's cache."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from zoray.errors import ModelError, reason

WEIGHTS = ("model.safetensors", "model.safetensors.index.json", "pytorch_model.bin", "pytorch_model.bin.index.json")
"""The files that have a checkpoint's weights or list them, in the order in which transformers looks for them."""

_TIMEOUT_SECONDS = 10.0

_RETRY_DELAYS = (2.0, 8.0)
"""Seconds before each retry when the hub is busy. All replicas of a run ask at the same time."""


class Snapshot(NamedTuple):
    """A commit of a model, and whether only the cache has it, because the hub does not answer."""

    commit: str
    only_in_cache: bool


def find_snapshot(name: str, revision: str | None, *, weights: bool = True) -> Snapshot:
    """Ask the hub for a model; if that fails, use the cache. `from_pretrained` would retry for every file.

    Args:
        revision: is a branch, a tag or a commit; None: `main`.
        weights: means that the cache counts only if it has the weights too.

    Raises:
        ModelError: neither has the model.
    """
    cached = cached_commit(name, revision, weights=weights)
    delays = list(_RETRY_DELAYS)
    while True:
        try:
            return Snapshot(_ask_hub(name, revision), only_in_cache=False)
        except Exception as error:
            if cached:
                return Snapshot(cached, only_in_cache=True)
            if not delays or not _is_busy(error):
                raise _hub_error(name, revision, error) from error
            time.sleep(delays.pop(0))


def cached_commit(name: str, revision: str | None, *, weights: bool = True) -> str | None:
    """Return the commit of which this machine has config.json and, if `weights` is set, the weights."""
    from huggingface_hub import try_to_load_from_cache

    with suppress(ValueError):  # no model can have this name
        path = try_to_load_from_cache(name, "config.json", revision=revision)
        if isinstance(path, str):
            folder = Path(path).parent
            if not weights or any((folder / file).exists() for file in WEIGHTS):
                return folder.name
    return None


def _ask_hub(name: str, revision: str | None) -> str:
    from huggingface_hub import HfApi

    info = HfApi().model_info(name, revision=revision, timeout=_TIMEOUT_SECONDS)
    if info.gated:
        HfApi().auth_check(name)
    return str(info.sha)


def _status(error: Exception) -> int:
    """Return the HTTP status of a reply, or 0 if there was none."""
    return int(getattr(getattr(error, "response", None), "status_code", 0))


def _is_busy(error: Exception) -> bool:
    return _status(error) == 429 or _status(error) >= 500 or "Timeout" in type(error).__name__


def _hub_error(name: str, revision: str | None, error: Exception) -> ModelError:
    if _is_busy(error):
        what = f"The Hugging Face hub does not answer, and this machine does not have {name}: {reason(error)}."
        return ModelError(what, where="model", advice="Try again later, set HF_TOKEN, or name a local folder.")
    if revision is not None and _status(error) == 404:
        what = f"The Hugging Face hub has no revision {revision} of {name}."
        return ModelError(what, where="model and revision", advice="Name a branch, a tag or a commit of that model.")
    model = name if revision is None else f"{name} (revision {revision})"
    return ModelError(
        f"{model} is neither a folder nor a model on the Hugging Face hub: {reason(error)}.",
        where="model",
        advice="Check the name, the network and (for a gated model) HF_TOKEN; or name a local folder. Relative "
        "paths begin beside the run file, or where the command runs.",
    )
