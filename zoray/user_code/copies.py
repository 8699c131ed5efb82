"""Copies of a run's code: which files they need, and their place in this machine's cache.

A copy is named after its content, so no other can take its place.
"""

from __future__ import annotations

import ast
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from zoray.errors import ConfigError
from zoray.system import presence
from zoray.system.files import cache_root, new_files
from zoray.user_code.pickles import STUB, files_of, read_stub, stub_path


def digest_of(files: Mapping[str, bytes]) -> str:
    """Return the short digest (hex) of files by their relative paths."""
    digest = hashlib.sha256()
    for name, content in sorted(files.items()):
        digest.update(hashlib.sha256(name.encode(errors="replace")).digest() + hashlib.sha256(content).digest())
    return digest.hexdigest()[:32]


def keep_code(files: Mapping[str, bytes]) -> Path:
    """Return a folder that has these files."""
    folder = cache_root() / "code" / digest_of(files)
    for name, content in files.items():
        path = folder / name
        if not presence.is_file(path) or path.read_bytes() != content:
            with new_files(str(path.parent)) as staging:
                (staging / path.name).write_bytes(content)
    return folder


def imported_files(folder: Path, modules: Sequence[str]) -> list[Path]:
    """Return the files of some modules in a folder, and of all there that they import, also inside of functions.

    The pickles of the objects that `zoray.train` has stored are among them. No code runs.
    """
    files: list[Path] = []
    pending = list(modules)
    if any("originals" in entry for entry in read_stub(stub_path(folder, STUB)).values()):
        pending.append(STUB)  # it has the variables of the modules
    while pending:
        parts = pending.pop().split(".")
        packages = [folder.joinpath(*parts[:depth], "__init__.py") for depth in range(1, len(parts) + 1)]
        for file in (*packages, folder.joinpath(*parts[:-1], f"{parts[-1]}.py")):
            if presence.is_file(file) and file not in files:
                files.append(file)
                pending += imports_of(file, file.parent.relative_to(folder).parts)
                for entry in read_stub(file).values():
                    files += [folder / name for name in files_of(entry)]
                    pending += entry["imports"]
    return list(dict.fromkeys(files))


def imports_of(file: Path, package: tuple[str, ...]) -> Iterator[str]:
    """Yield each name that may be a module which a file of this package imports."""
    try:
        tree = ast.parse(file.read_bytes())
    except (OSError, SyntaxError, ValueError) as error:
        raise ConfigError(f"The module cannot be read: {error}.", where=str(file), advice="correct it") from error
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            start = package[: len(package) + 1 - node.level] if node.level else ()
            module = ".".join(filter(None, (*start, node.module)))
            yield module
            yield from (f"{module}.{alias.name}" for alias in node.names)
