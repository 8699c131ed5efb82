"""Which file a command may replace: `plot` and `ledger --parquet` their own earlier result, and `predict` none."""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path

from zoray.errors import ConfigError, RunError
from zoray.system.deleting import start_of
from zoray.system.files import is_uri, list_names, shown

PICTURE_PIXELS = (1320, 840)

_LEDGER_COLUMNS = {"step", "eta", "coefficients", "hash"}


def require_replaceable(path: Path, option: str) -> None:
    """Raise a `RunError` if writing a result would destroy a file of the user's. An empty one has nothing to lose."""
    start = start_of(path)
    if start and not (_is_picture(start) or _is_page(start) or _is_ledger_table(start, path)):
        what = f"{path} exists, and is no plot or table of Zoray's."
        raise RunError(what, where=option, advice=f"name another file with {option}, or delete that one")


def require_new_table(path: str) -> None:
    """Raise an error unless `zoray predict` can write a table at a path, at which there must be nothing."""
    if not path.lower().endswith((".csv", ".jsonl", ".ndjson", ".parquet")):
        what = f"The suffix of {shown(path)} names no format of predictions."
        raise ConfigError(what, where="--to", advice="end it in .csv, .jsonl or .parquet")
    parent, name = os.path.split(path)
    if name in list_names(parent) if is_uri(path) else os.path.lexists(path):
        raise RunError(f"{shown(path)} exists.", where="--to", advice="name another file, or delete that one")


def _is_picture(start: bytes) -> bool:
    has_size = start[12:24] == b"IHDR" + struct.pack(">II", *PICTURE_PIXELS)
    return start.startswith(b"\x89PNG") and has_size and b"Software\0Matplotlib" in start


def _is_page(start: bytes) -> bool:
    return start.startswith(b"<!doctype html>") and b'href="data:,">\n<title>Zoray</title>' in start


def _is_ledger_table(start: bytes, path: Path) -> bool:
    if start.startswith(b"PAR1"):
        import pyarrow.parquet

        with suppress(OSError, ValueError):
            return set(pyarrow.parquet.read_schema(path).names) >= _LEDGER_COLUMNS
    return False
