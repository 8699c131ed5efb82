"""The code that a run names. A guest finds it without importing any, shows it, and runs only the accepted copy."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from actors.transport.records import printable
from zoray.errors import ConfigError, RunError
from zoray.model.weights.bucket import local_name
from zoray.system import files as stores
from zoray.system import presence
from zoray.user_code.copies import digest_of, imported_files, keep_code
from zoray.user_code.functions import has_module

FUNCTION = re.compile(r"[\w.]+:\w+")
COMMIT = re.compile("[0-9a-f]{40}")

_HARMLESS = frozenset(f"zoray.rewards:{name}" for name in ("exact", "overlap", "pattern", "valid_json"))
"""Zoray's own functions that neither run what the data say, nor contact anybody."""

_TEXTS = re.compile(r"prompt|choice_text|labels|label_words|stop|trainable_tokens|chat_template_kwargs|\w+_column")
"""Keys whose values are never imported. Any other value of the form `module:name` counts as code."""

REVISIONS = {"model": "revision", "teacher": "teacher_revision", "from_adapter": "from_adapter_revision"}
"""The keys of the models, each with the key of its revision."""


@dataclass(frozen=True)
class Code:
    """What a run would execute on a guest.

    Attributes:
        names: What runs, in words, by the key that names it.
        files: The modules of its functions, by their paths in `task.functions_dir`.
        model_files: The code and settings of each model that has code of its own, by its key.
        model_folders: The folders on this machine that those are from.
    """

    names: list[str]
    files: dict[str, bytes]
    model_files: dict[str, dict[str, bytes]] = field(default_factory=dict)
    model_folders: dict[str, Path] = field(default_factory=dict)

    @property
    def digest(self) -> str:
        """Return the pin: it changes with any name and any file."""
        groups = {"task": self.files, **self.model_files}
        return digest_of(
            {"": json.dumps(self.names).encode()} | {key: digest_of(groups[key]).encode() for key in groups}
        )

    def describe(self) -> str:
        """Return a line for each name, and for each file with the copy that would run."""
        lines = list(self.names)
        for files in filter(None, (self.files, *self.model_files.values())):
            folder = keep_code(files)
            lines += [f"{folder / name} ({len(files[name]):,} bytes)" for name in sorted(files)]
        return "\n".join(f"  {printable(line)}" for line in lines)

    def place_in(self, keys: dict[str, Any]) -> None:
        """Let the keys of a run name the accepted copies."""
        keys["task"]["functions_dir"] = str(keep_code(self.files)) if self.files else None
        for key, files in self.model_files.items():
            source = self.model_folders[key]
            folder = keep_code({**files, ".source": str(source).encode()})
            for file in source.iterdir():
                is_data = presence.is_file(file) and file.suffix not in (".py", ".json")
                if is_data and not (folder / file.name).is_symlink():
                    (folder / file.name).symlink_to(file.absolute())
            keys[key] = str(folder)


def named_functions(keys: dict[str, Any]) -> dict[str, str]:
    """Return the functions and classes that need trust among a run's unchecked keys, each with its key."""
    return {name: key for key, name in _functions(keys, "") if name not in _HARMLESS}


def find_code(keys: dict[str, Any]) -> Code:
    """Return the code that a run names, by keys that have passed the gate. None of it runs.

    Raises:
        ZorayError: Its files cannot be read.
    """
    named = named_functions(keys)
    folder = keys["task"].get("functions_dir")
    files: dict[str, bytes] = {}
    try:
        local = Path(stores.local_copy.__wrapped__(folder)) if named and isinstance(folder, str) else None
        own = [name for name in named if local and has_module(local, name)]
        if local and own:
            # Of a bucket's folder all is there, since code may open files. A shared one may hold the runs themselves.
            modules = [name.partition(":")[0] for name in own]
            paths = local.rglob("*") if stores.is_uri(folder) else imported_files(local, modules)
            files = _read(local, [path for path in paths if "__pycache__" not in path.parts])
    except OSError as error:
        advice = "name a copy on this machine: task.functions_dir=FOLDER"
        raise ConfigError(f"The run's code cannot be read: {error}.", where=str(folder), advice=advice) from error
    names = [f"{key}: {name}{'' if name in own else ', as installed here'}" for name, key in named.items()]
    code = Code(names, files)
    if arguments := keys["task"].get("engine_args"):
        names.append(f"task.engine_args: vllm serve with {arguments}")
    if keys.get("trust_remote_code"):
        for key in (key for key in REVISIONS if isinstance(keys.get(key), str)):
            _add_model(code, key, keys[key], keys.get(REVISIONS[key]))
    return code


def require_trust(code: Code, run: str, trust: bool, pin: str | None) -> None:
    """Raise a `RunError` unless the user trusts the run's code, and it is what was last shown or accepted here.

    Args:
        pin: Digest that the code must have, in place of the one that this machine remembers.
    """
    if not code.names and not pin:
        return
    record = stores.cache_root() / "pins" / hashlib.sha256(run.encode()).hexdigest()[:32]
    pinned = pin or (record.read_text() if trust and presence.exists(record) else code.digest)
    if pinned != code.digest:
        what = f"The run's code has changed: it has the pin {code.digest}, and this guest has accepted {pinned}."
        raise RunError(what, where=run, advice="join without --trust and --pin, which shows the new code")
    with stores.new_files(str(record.parent)) as staging:
        (staging / record.name).write_text(code.digest)
    if not trust and not pin:
        what = f"The run would execute this code on this machine, with your rights:\n{code.describe()}"
        advice = f"read it. Then add --trust, or on another machine --pin {code.digest}"
        raise RunError(what, where=run, advice=advice)


def _functions(value: Any, key: str) -> Iterator[tuple[str, str]]:
    """Yield each key whose value names a function or a class, with that name."""
    if isinstance(value, dict):
        for name, inner in value.items():
            if not (key in ("", "task") and _TEXTS.fullmatch(name)):
                yield from _functions(inner, f"{key}.{name}".lstrip("."))
    elif isinstance(value, list):
        for inner in value:
            yield from _functions(inner, key)
    elif isinstance(value, str) and FUNCTION.fullmatch(value):
        yield key, value


def _add_model(code: Code, key: str, model: str, revision: object) -> None:
    folder = Path(local_name(model, weights=True)).expanduser()
    if presence.is_dir(folder):
        code.names.append(f"trust_remote_code: the {key}'s own code")
        code.model_folders[key] = folder
        code.model_files[key] = _read(folder, [*folder.glob("*.py"), *folder.glob("*.json")], may_link=True)
    elif COMMIT.fullmatch(str(revision)):
        code.names.append(f"trust_remote_code: the code of {model} on the hub, at the commit {revision}")
    else:
        what = f"The code of {model} cannot be pinned: it is no folder here, and the run names no commit of the hub."
        raise RunError(what, where=key, advice=f"add {key}=FOLDER")


def _read(folder: Path, paths: list[Path], may_link: bool = False) -> dict[str, bytes]:
    for path in paths:
        if not may_link and not path.resolve().is_relative_to(folder.resolve()):
            raise RunError(
                f"The run's code names a file outside its folder: {printable(str(path))}.", where=str(folder)
            )
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths if presence.is_file(path)}
