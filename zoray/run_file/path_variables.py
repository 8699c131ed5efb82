"""Environment variables in the paths of a run file, as in `output_dir: ${SCRATCH}/runs`.

Only what the user has written for a new run is expanded. The configuration of a run may be somebody else's, and must
neither read this machine's variables nor change with them.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from zoray.errors import ConfigError
from zoray.run_file.uploads import with_texts
from zoray.run_file.yaml12 import Document, Keys, locate
from zoray.schema.tasks.chat import is_jinja
from zoray.system.files import exists, is_uri

_log = logging.getLogger(__name__)

_OUTPUTS: tuple[Keys, ...] = (("output_dir",), ("snapshot_dir",), ("memory", "nvme_path"))
"""Folders that a run makes if they are missing. `snapshot_dir` starts in `output_dir`, and so comes after it."""

_VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\}|[{(][^})]*[})]?)", re.ASCII)
"""`$NAME` or `${NAME}`, with the name as a group; or another of a shell's forms, such as `${NAME:-default}`."""


def is_of_a_run(data: Mapping[str, Any], folder: Path) -> bool:
    """Return whether Zoray has written a file: a run's config.yaml, a copy of it, or what a cluster is sent."""
    return "format" in data or os.path.exists(folder / "ledger" / "commits.bin")


def expand_paths(
    document: Document, inputs: Sequence[Keys], folders: Sequence[Path], *, is_new_run: bool, is_own_file: bool
) -> None:
    """Expand the variables in the paths that a user has written for a new run.

    Args:
        inputs: The keys whose relative paths start in one of the `folders`.

    Raises:
        ConfigError: A variable has no value, or a new folder would be named after one that is not expanded.
    """
    for keys, section in _sections(document.data, inputs):
        is_typed = document.is_overridden(keys)
        may_expand = is_new_run and (is_own_file or is_typed)
        if may_expand or (keys in _OUTPUTS and (is_new_run or is_typed)):
            starts = [_start_of_output(document, keys)] if keys in _OUTPUTS else folders
            where = document.where(keys)
            expand = partial(expand_path, key=".".join(keys), where=where, starts=starts, may_expand=may_expand)
            section[keys[-1]] = with_texts(section[keys[-1]], expand)


def _sections(data: dict[str, Any], inputs: Sequence[Keys]) -> Iterator[tuple[Keys, dict[str, Any]]]:
    """Yield each key of a path that is given, with its section."""
    sites = data["sites"] if isinstance(data.get("sites"), dict) else {}
    of_sites: list[Keys] = [("sites", site, name) for site in sites for name in ("train", "eval")]
    for keys in (*inputs, *of_sites, *_OUTPUTS):
        section, name = locate(data, keys)
        if name in section:
            yield keys, section


def _start_of_output(document: Document, keys: Keys) -> Path:
    output_dir = os.path.expanduser(str(document.data.get("output_dir", "runs")))
    return Path(output_dir) if keys == ("snapshot_dir",) else Path()


def expand_path(path: str, key: str, where: str, starts: Sequence[Path], may_expand: bool = True) -> str:
    """Expand the variables after the part of a path that exists in one of `starts`, or raise a `ConfigError`."""
    if not _VARIABLE.search(path) or (key == "task.chat_template" and is_jinja(path)):
        return path
    existing = _existing_part(path, starts)

    def replacement(variable: re.Match[str]) -> str:
        name = variable[1] or variable[2]
        value = os.environ.get(name) if name and may_expand else None
        if variable.start() < len(existing):
            if value:
                _log.warning("%s in %s is not expanded, because %s exists under that name", variable[0], key, existing)
            return variable[0]
        if value:
            return value
        if not may_expand:
            fault = "variables are not expanded for a stored run, or in a file with the key format"
            advice = f'Write the path itself, or let your shell expand it: {key}="{path}".'
        elif name:
            fault = f"the environment variable {name} is {'not set' if value is None else 'empty'} on this machine"
            advice = f"Set it with `export {name}=...`, or write the path itself."
        else:
            fault = "only variables of the forms $NAME and ${NAME} are expanded"
            advice = "Use one of these, or write the path itself."
        raise ConfigError(f"{key} has {variable[0]}, and {fault}.", where=where, advice=advice)

    return _VARIABLE.sub(replacement, path)


def _existing_part(path: str, starts: Sequence[Path]) -> str:
    """Return the longest prefix of a local path that is a file or a folder as it is written."""
    part = "" if is_uri(path) else path
    while part and not any(exists(start / os.path.expanduser(part)) for start in starts):
        part = part.rpartition("/")[0]
    return part
