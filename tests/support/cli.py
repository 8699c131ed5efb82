"""The types of the fixture `zoray`, which runs a command in the test's process."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


class Said(NamedTuple):
    status: int
    out: str
    err: str


Zoray = Callable[..., Said]
