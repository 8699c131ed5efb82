"""Reads run files, and the configurations of stored runs."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from zoray.ledger.store import open_store
from zoray.run.upgrade import todays_config
from zoray.run_file.load import RunFile, from_document
from zoray.run_file.load import load as load_run_file
from zoray.schema import RunConfig

__all__ = ["RunConfig", "RunFile", "load"]


def load(path: str | os.PathLike[str], overrides: Sequence[str] = (), *, stored: bool = False) -> RunConfig:
    """Read a configuration file, complete it from its data, and check it. `RunFile` does so in two steps.

    Relative paths of the model and the data are looked up beside the file, then in the working directory. For overrides
    it is the other way round. A path that exists in neither place stays as written: it may be a name on the hub.
    `$NAME` and `${NAME}` in paths are expanded, unless the file is the configuration of a run.

    Args:
        path: A YAML file.
        overrides: Texts `a.b=value`, with the value in YAML. They win over the file.
        stored: Whether the file is a run's config.yaml, in which a missing key has the value that the run began with.

    Raises:
        ConfigError: The file is wrong. The error lists all faults, with keys, lines and the nearest right spelling.

    Example:
        >>> config = zoray.config.load("run.yaml", ["max_steps=20"])
        >>> config.max_steps, config.task.kind  # the kind of task follows from the data's columns
        (20, 'causal_lm')
    """
    if not stored:
        return load_run_file(path, overrides)
    folder = Path(path).resolve().parent
    return from_document(todays_config(Path(path), open_store(folder)), folder, overrides, complete=True)
