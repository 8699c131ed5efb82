"""The keys that the JSON of a status had in earlier releases."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import asdict, is_dataclass

from zoray.compat.aliases import with_old_keys


def json_with_old_keys(current: Callable[[object], str]) -> Callable[[object], str]:
    """Let `to_json` write the flag `rewards` beside each `metric`."""

    @functools.wraps(current)
    def to_json(value: object) -> str:
        return current(_as_dicts(value))

    return to_json


def _as_dicts(value: object) -> object:
    if isinstance(value, list):
        return [_as_dicts(item) for item in value]
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value, dict_factory=with_old_keys)
    return value
