"""The keys that the coordinator's `/status` had in earlier releases."""

from __future__ import annotations

from dataclasses import asdict

from zoray.compat._calls import Function
from zoray.compat.aliases import with_old_keys


def dict_with_old_keys(current: Function) -> Function:
    """Add the flag `rewards` beside a status's `metric`."""
    return lambda status: asdict(status, dict_factory=with_old_keys)
