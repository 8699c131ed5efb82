"""Refuses keys and code that have a secret of the environment, before a run or a cluster stores them."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from zoray.errors import ConfigError
from zoray.masking import secrets_in


def refuse_secrets(value: object, where: str = "") -> None:
    """Raise a `ConfigError` if a text, or any text in some keys, has a secret. `where` names it, or their section."""
    if isinstance(value, Mapping):
        for name, inner in value.items():
            refuse_secrets(name, where or "the run file")
            refuse_secrets(inner, f"{where}.{name}" if where else str(name))
    elif isinstance(value, list):
        for inner in value:
            refuse_secrets(inner, where)
    elif isinstance(value, str) and (names := list(secrets_in(value))):
        raise ConfigError(
            f"This has the value of the environment variable {names[0]}, and would be stored with the run.",
            where=where,
            advice=f"Leave it out, and let what needs it read {names[0]} from the environment. If it is no secret, "
            "rename or unset the variable.",
        )


def refuse_secrets_in_code(files: Iterable[Path]) -> None:
    """Raise a `ConfigError` if one of the modules or pickles has a secret."""
    for file in files:
        with suppress(OSError):  # what copies it reports that
            refuse_secrets(os.fsdecode(file.read_bytes()), file.name)
