"""The files of this machine that an upload leaves out: privacy keys, and the data that a run hides."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable, Iterator
from glob import glob
from pathlib import Path

from zoray.system.file_clients import as_pattern
from zoray.system.files import local_paths


def local_matches(paths: Iterable[str], folder: Path) -> list[Path]:
    """Return the files and folders of this machine that paths or patterns name. Relative ones begin in `folder`."""
    matches: list[Path] = []
    for path in map(os.path.expanduser, local_paths(paths)):
        names = [path] if os.path.exists(folder / path) else glob(as_pattern(folder / path), recursive=True)
        matches += [(folder / name).resolve() for name in names]
    return matches


def private_paths(folder: Path, data: Collection[Path]) -> Iterator[Path]:
    """Yield the folders of keys below a folder, whichever run they belong to, and the files of the hidden data.

    Links are followed, as uploads follow them. Of a folder of data, code stays: it may be the project's own folder.
    """
    for parent, subfolders, names in os.walk(folder, followlinks=True):
        here = Path(parent)
        if _is_key(here):
            subfolders.clear()
            yield here
            continue
        subfolders[:] = sorted(name for name in subfolders if not _is_loop(here / name))
        if data:
            yield from (here / name for name in sorted(names) if _is_among(here / name, data))


def is_private_file(file: Path, data: Collection[Path]) -> bool:
    """Return whether a file is in the folder of a key, or is part of the hidden data."""
    return any(map(_is_key, Path(os.path.realpath(file)).parents)) or _is_among(file, data)


def _is_among(file: Path, data: Collection[Path]) -> bool:
    if file.suffix == ".py":
        return False
    # A folder of data may hold links to files elsewhere, and a link elsewhere may lead into it.
    places = (Path(os.path.realpath(file)), file.parent.resolve() / file.name)
    return any(path in data for place in places for path in (place, *place.parents))


def _is_loop(folder: Path) -> bool:
    return folder.is_symlink() and folder.resolve() in {parent.resolve() for parent in folder.parents}


def _is_key(folder: Path) -> bool:
    try:
        return is_key_file((folder / "key.json").read_bytes())
    except OSError:
        return False


def is_key_file(content: bytes) -> bool:
    """Return whether the content of a file called key.json is a privacy key."""
    try:
        stored = json.loads(content)
    except ValueError:
        return False
    return isinstance(stored, dict) and {"key", "address"} <= stored.keys()
