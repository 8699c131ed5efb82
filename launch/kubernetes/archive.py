"""Files as a tar stream between this machine and a pod. Either all of them arrive, or none."""

from __future__ import annotations

import hashlib
import os
import shutil
import tarfile
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import IO

from zoray.errors import ResourceError
from zoray.system.deleting import temporary_folder
from zoray.system.files import create_file

_END = ".end-of-stream"
"""Name of the last member. Tar does not notice a stream that breaks between two files."""

_LEFT_OUT = {".git", ".cache", "__pycache__"}


def files_in(path: Path, name: str) -> dict[str, Path]:
    """Return a file, or all files in a folder, by their names in a stream in which `path` is called `name`."""
    if not path.is_dir():
        return {name: path}
    files = {}
    for folder, subfolders, filenames in os.walk(path, followlinks=True):
        subfolders[:] = [subfolder for subfolder in subfolders if subfolder not in _LEFT_OUT]
        for filename in filenames:
            file = Path(folder, filename)
            files[str(name / file.relative_to(path))] = file
    return files


def digest(path: Path) -> str:
    """Return the SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def send(files: Mapping[str, Path], stream: IO[bytes]) -> None:
    """Write files to a stream, under their names. A link is sent as the file that it points to."""
    with tarfile.open(fileobj=stream, mode="w|", dereference=True) as archive:
        for name, path in files.items():
            archive.add(path, name)
        archive.addfile(tarfile.TarInfo(_END))


def receive(stream: IO[bytes], folder: Path) -> None:
    """Put the files of a stream into a folder, once all of them have arrived.

    Raises:
        ResourceError: The stream ends early, or has anything but files within the folder.
        OSError: The folder cannot be written.
    """
    with temporary_folder(folder) as staging:
        for name in _unpack(stream, staging):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (staging / name).replace(folder / name)


def _unpack(stream: IO[bytes], folder: Path) -> list[str]:
    names: list[str] = []
    try:
        with tarfile.open(fileobj=stream, mode="r|") as archive:
            for member in archive:
                if member.name == _END:
                    return names
                path = PurePosixPath(member.name)
                content = archive.extractfile(member) if member.isfile() else None
                if content is None or path.is_absolute() or ".." in path.parts:
                    raise ResourceError(f"{member.name!r} is not a file within the folder. Nothing was copied.")
                (folder / path).parent.mkdir(parents=True, exist_ok=True)
                with create_file(folder / path) as file:
                    shutil.copyfileobj(content, file)
                names.append(member.name)
    except tarfile.ReadError:
        pass
    raise ResourceError("The connection broke before all files had arrived. Nothing was copied.", advice="try again")
