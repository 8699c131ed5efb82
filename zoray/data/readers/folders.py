"""Which files are the data set: those of a folder, or the Arrow files that `datasets` downloads from the hub."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection
from functools import cache
from typing import Any

from zoray.data.oddities import Doubt
from zoray.data.readers.columns import Warn
from zoray.data.readers.streams import CODECS, suffix
from zoray.errors import DataError, reason, shorten
from zoray.system import files as stores
from zoray.system.files import File

_METADATA_FILES = ("dataset_info.json", "dataset_infos.json", "state.json")
"""Files that the library `datasets` writes beside the data."""

_DOCUMENTATION = re.compile(r"(readme|license|licence|notice|citation)\b", re.IGNORECASE)
_SPLIT = re.compile(r"(?<![a-z])(train|test|val|dev|eval)(?:idation|id|elopment|ing|uation)?(?![a-z])")
_CONVERTIBLE = (".xls", ".ods", ".numbers")

_HUB_NAME = re.compile(r"(?P<name>\w[\w.-]*/\w[\w.-]*)(?::(?:(?P<subset>[\w.+-]+):)?(?P<split>[\w.]*))?")
_HUB_FORM = "owner/name, owner/name:split or owner/name:subset:split"
_HELD_OUT = ("validation", "valid", "val", "dev", "eval", "test")


def data_files(path: str, formats: Collection[str], held_out: bool, warn: Warn) -> list[File]:
    """Return the files to read of a path, which is a file, a folder or a pattern; `formats` are the known suffixes.

    Raises:
        DataError: There are none, or they are of several splits.
        StoreError: The path cannot be listed.
    """
    listed = stores.list_files(path)
    is_folder = "*" not in path and [file.name for file in listed] != [path.rpartition("/")[2]]
    by_name = {file.name: file for file in listed}
    if is_folder and "dataset_dict.json" in by_name:
        splits = _read_json(by_name["dataset_dict.json"], "splits")
        split = choose_split(splits, held_out, path, f"Name the folder of one: {path}/{next(iter(splits), '')}.")
        return data_files(f"{path.rstrip('/')}/{split}", formats, held_out, warn)
    if is_folder and "state.json" in by_name and any(name.endswith(".arrow") for name in by_name):
        # Other Arrow files there are caches of `Dataset.map`.
        names = [entry["filename"] for entry in _read_json(by_name["state.json"], "_data_files")]
        return [by_name.get(name) or stores.list_files(f"{path}/{name}")[0] for name in names]
    if is_folder or "*" in path:
        files = _choose(listed, formats)
    else:
        files = [file for file in listed if suffix(file.path) in formats]
    folders = [f"{name}/" for name in stores.list_names(path) if name not in by_name] if is_folder else []
    chosen = {file.path for file in files}
    others = [file.name for file in listed if file.path not in chosen and file.name not in _METADATA_FILES]
    left_out = [name for name in (*others, *folders) if not _is_hidden(name)]
    if not files:
        raise _no_files(path, left_out, formats)
    _require_one_split(files, path)
    what = f"{stores.shown(path)}: left out: {shorten(left_out)}. Read: {shorten([file.name for file in files])}."
    if is_folder and (lost := _with_data(path, left_out, files, formats)):
        advice = f"Name the files to read, or a pattern such as {stores.shown(path).rstrip('/')}/{lost}."
        warn(Doubt.of("part_of_folder", f"{what} {advice}"))
    elif left_out:
        warn(what)
    return files


def _with_data(path: str, left_out: list[str], read: list[File], formats: Collection[str]) -> str | None:
    """Return a pattern for data among what is left out of a folder, or None. A table's other format has the same."""
    stems = {_stem(file).rpartition("/")[2] for file in read}
    for name in left_out:
        is_folder = name.endswith("/")
        names = [file.name for file in stores.list_files(f"{path.rstrip('/')}/{name[:-1]}")] if is_folder else [name]
        for one in names:
            is_copy = not is_folder and one.lower().removesuffix(suffix(one)) in stems
            is_about_data = _is_hidden(one) or one in _METADATA_FILES or _DOCUMENTATION.match(one)
            if suffix(one) in formats and not (is_copy or is_about_data):
                return f"{'**/' * is_folder}*{suffix(one)}"
    return None


def _choose(listed: list[File], formats: Collection[str]) -> list[File]:
    """Return the tables, or else the texts. A workbook or Arrow file yields to its export of the same name."""
    visible = [file for file in listed if not _is_hidden(file.name) and file.name not in _METADATA_FILES]
    known = [file for file in visible if suffix(file.path) in formats]
    tables = [file for file in known if suffix(file.path) != ".txt"]
    sources = (".xlsx", ".xlsm", ".arrow", ".feather")
    exported = {_stem(file) for file in tables if suffix(file.path) not in sources}
    tables = [file for file in tables if suffix(file.path) not in sources or _stem(file) not in exported]
    return tables or [file for file in known if not _DOCUMENTATION.match(file.name)]


def _stem(file: File) -> str:
    return file.path.lower().rpartition(suffix(file.path))[0]


def _is_hidden(name: str) -> bool:
    return name.startswith((".", "_", "~$"))  # the last is Excel's lock on an open workbook


def split_of(name: str) -> str | None:
    """Return the split that a file or a sheet is named after: `train`, `test`, `val`, `dev` or `eval`."""
    return match[1] if (match := _SPLIT.search(name.lower())) else None


def _require_one_split(files: list[File], path: str) -> None:
    """Refuse a mix of splits: held-out data must not be trained on, and the hub puts all into one folder."""
    prefixes = {}  # of a file of each split: its name up to the end of the split's
    for file in files:
        if match := _SPLIT.search(file.name.lower()):
            prefixes[match[1]] = file.name[: match.end(1)]
    leading = [split for split, prefix in prefixes.items() if prefix.lower() == split]
    # Without a file for training, words like "test" inside of names may be chance.
    if len(prefixes) < 2 or ("train" not in prefixes and len(leading) < 2):
        return
    folder = stores.shown(files[0].path).rpartition("/")[0]
    first, second = sorted(prefixes, key=("train", *_HELD_OUT).index)[:2]
    advice = f"Name the files of one in task.train, as {folder}/{prefixes[first]}*, and "
    if second == "test":
        advice += "hold some of its rows out with task.eval_share=0.1. Keep the test split for the finished model."
    else:
        advice += f"of another in task.eval, as {folder}/{prefixes[second]}*."
    raise DataError(
        f"The folder has several splits: {', '.join(sorted(prefixes))}.",
        where=stores.shown(path),
        advice=advice,
    )


def _no_files(path: str, names: list[str], formats: Collection[str]) -> DataError:
    advice = f"Known are {', '.join(formats)}; text also with {', '.join(CODECS)}."
    if any(name.lower().endswith(_CONVERTIBLE) for name in names):
        advice = "Save it as .xlsx, or as 'CSV UTF-8'."
    elif folder := next((name for name in names if name.endswith("/")), None):
        advice = f"Subfolders are not read: name one, as {stores.shown(path).rstrip('/')}/{folder[:-1]}. {advice}"
    what = f"There is no file of a known format; found: {shorten(names) or 'nothing'}."
    return DataError(what, where=stores.shown(path), advice=advice)


def _read_json(file: File, key: str) -> Any:
    try:
        with stores.open_file(file.path) as stream:
            return json.load(stream)[key]
    except (ValueError, KeyError, TypeError) as error:
        advice = "Write the folder again with save_to_disk."
        raise DataError(f"The file does not say {key!r}.", where=file.path, advice=advice) from error


def is_hub_name(path: str) -> bool:
    """Return whether a path can only be meant as a name on the hub: it has that form, and its folder is not here."""
    return bool(_HUB_NAME.fullmatch(path)) and not os.path.exists(path.partition("/")[0])


def choose_split(splits: Collection[str], held_out: bool, where: str, advice: str) -> str:
    """Return the split of a data set that task.train, or with `held_out` task.eval, means.

    Raises:
        DataError: No split has a name that tells.
    """
    for name in _HELD_OUT if held_out else ("train",):
        if name in splits:
            return name
    use = "held-out" if held_out else "training"
    raise DataError(f"There is no {use} split; there are: {', '.join(splits)}.", where=where, advice=advice)


@cache
def download(path: str, held_out: bool) -> tuple[File, ...]:
    """Return the files of a split in the cache of `datasets`.

    Raises:
        DataError: The library is not installed, or the hub has no such data set or split.
    """
    parts = _HUB_NAME.fullmatch(path)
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
            advice=f"Check the path; or the network, HF_TOKEN and the name, whose form is {_HUB_FORM}.",
        ) from error
    advice = f"Name one of them: {_HUB_FORM}."
    split = parts["split"] or choose_split(list(splits), held_out, path, advice)
    if split not in splits:
        raise DataError(f"There is no split {split!r}; there are: {', '.join(splits)}.", where=path, advice=advice)
    return tuple(file for cached in splits[split].cache_files for file in stores.list_files(cached["filename"]))
