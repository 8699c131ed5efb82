"""Errors for a replica whose files are not the run's: they name the file, and the machine."""

from __future__ import annotations

import os
from glob import iglob

from zoray._core.schema import RunConfig
from zoray._core.schema.paths import named
from zoray.errors import DataError, LedgerError, ModelError, ZorayError, shorten


def check_training_data(config: RunConfig, digest: str, expected: str) -> None:
    """Raise LedgerError unless the tokenized training data are the run's. In a new run, `expected` is empty."""
    if expected and digest != expected:
        what = f"The training data {named(config.task.train)} have changed since the run began, or the tokenizer has."
        if config.privacy:
            what += " Or privacy.key is not the key that the run began with."
        key = f"sites.{config.site}.train" if config.site else "task.train"
        advice = f"restore them, or resume with {key}=THE_OLD_DATA; other data need a new run"
        raise LedgerError(what, where=key, advice=advice).free_of_data()


def check_held_out_data(config: RunConfig, digest: str, expected: str) -> None:
    """Raise DataError unless a replica evaluates what the others do: each of them runs a part of an evaluation."""
    if digest != expected:
        what = f"The held-out data {named(config.task.eval or [])} have changed since the other replicas read them."
        raise DataError(what, where="task.eval", advice="restore them, or stop and resume the run to use the new ones")


def is_here(path: str) -> bool:
    """Return whether this machine has a file, a folder or a pattern's files. A link must lead to something."""
    return os.path.exists(path) or any(map(os.path.exists, iglob(path, recursive=True)))


def missing_files_error(config: RunConfig, paths: list[str], coordinator: str) -> ZorayError:
    """Return the error for paths that the machine `coordinator` has, and a replica's lacks."""
    kind = ModelError if config.model in paths else DataError
    role = "Ray's head" if config.coordinator_node == "head" else "the coordinator's machine"
    return kind(
        f"A replica's machine does not have {shorten(paths)}, although {role} ({coordinator}) does.",
        advice="every machine reads the model and the data itself: put them on a shared volume or an object store",
    )
