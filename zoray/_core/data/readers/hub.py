"""Data sets of the Hugging Face hub. `datasets` downloads them, and its Arrow files are read like any others."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from functools import cache

from zoray._core import files as stores
from zoray.errors import DataError, reason

_NAME = re.compile(r"(?P<name>\w[\w.-]*/\w[\w.-]*)(?::(?:(?P<subset>[\w.+-]+):)?(?P<split>[\w.]*))?")
_FORM = "owner/name, owner/name:split or owner/name:subset:split"
_HELD_OUT = ("validation", "valid", "val", "dev", "eval", "test")


def is_hub_name(path: str) -> bool:
    """Return whether a path can only be meant as a name on the hub: it has that form, and its folder is not here."""
    return bool(_NAME.fullmatch(path)) and not os.path.exists(path.partition("/")[0])


def choose_split(splits: Collection[str], held_out: bool, where: str, advice: str) -> str:
    """Return the split of a data set that task.train, or with `held_out` task.eval, means.

    Raises:
        DataError: no split has a name that tells.
    """
    for name in _HELD_OUT if held_out else ("train",):
        if name in splits:
            return name
    use = "held-out" if held_out else "training"
    raise DataError(f"There is no {use} split; there are: {', '.join(splits)}.", where=where, advice=advice)


@cache
def download(path: str, held_out: bool) -> tuple[stores.File, ...]:
    """Return the files of a split in the cache of `datasets`.

    Raises:
        DataError: the library is not installed, or the hub has no such data set or split.
    """
    parts = _NAME.fullmatch(path)
    assert parts is not None
    try:
        import datasets
    except ImportError as error:
        raise DataError(
            f"There is no file or folder {path}, and data sets of the hub need the library `datasets`.",
            where=path,
            advice="Check the path, or install the library: pip install datasets.",
        ) from error
    try:
        splits = datasets.load_dataset(parts["name"], parts["subset"])
    except Exception as error:
        raise DataError(
            f"{path} is neither a file or folder nor a data set on the Hugging Face hub: {reason(error)}.",
            where=path,
            advice=f"Check the path; or the network, HF_TOKEN and the name, whose form is {_FORM}.",
        ) from error
    advice = f"Name one of them: {_FORM}."
    split = parts["split"] or choose_split(list(splits), held_out, path, advice)
    if split not in splits:
        raise DataError(f"There is no split {split!r}; there are: {', '.join(splits)}.", where=path, advice=advice)
    return tuple(file for cached in splits[split].cache_files for file in stores.list_files(cached["filename"]))
