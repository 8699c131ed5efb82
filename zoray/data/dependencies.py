"""What examples depend on besides their files, as JSON values for the keys of caches.

No list says which keys change the tokens. An encoder turns the keys that it needs into attributes when it is
made, and all of its attributes count. So a new key that changes the tokens changes their cache key too.
"""

from __future__ import annotations

import hashlib
import json
import sys
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cached_property
from pathlib import Path

from zoray.schema import RunConfig
from zoray.schema.replica_keys import Keys
from zoray.schema.tasks.base import TaskSection
from zoray.system.files import local_copy
from zoray.user_code.copies import imported_files
from zoray.user_code.functions import source_digests, source_of

_PLACES = {"train", "eval", "functions_dir"}
"""Keys of a task that differ between the machines of a run. What they name counts by its content."""


def attributes_of(instance: object) -> dict[str, str]:
    """Return a text for each attribute of an object as it is now, except those that it computes on first use."""
    return {
        name: _as_text(value)
        for name, value in sorted(vars(instance).items())
        if not isinstance(getattr(type(instance), name, None), cached_property)
    }


def of_section(task: TaskSection) -> dict[str, object]:
    """Return all keys of a task but its paths, and those that change no example."""
    unused = {"class_weight", "metrics", "predict_whole_rows", *["eval_share"] * (task.eval_share is None)}
    return task.model_dump(exclude={*_PLACES, *unused})


def of_encoder(encoder: object) -> dict[str, str]:
    """Return an encoder's class and attributes. The model's path is there for errors alone."""
    return attributes_of(encoder) | {"class": type(encoder).__qualname__, "model": ""}


def of_tokenizer(tokenizer: object) -> dict[str, str]:
    """Return the options that a tokenizer has outside of its vocabulary, such as `truncation_side`, without paths."""
    return {
        name: _as_text(value)
        for name, value in sorted(vars(tokenizer).items())
        if isinstance(value, int | str | list) and {"path", "file", "files", "dir"}.isdisjoint(name.split("_"))
    }


def of_user_code(config: RunConfig, *classes: type) -> list[object]:
    """Return the sources of a user's classes, and all keys that decide what a run computes: they may read any."""
    fixed = {name for name, field in RunConfig.model_fields.items() if field.json_schema_extra == {"fixed": True}}
    keys = {name: value for name, value in config.model_dump().items() if name in fixed - {"task", "sites"}}
    modules = {base.__module__ for own in (type(config.task), *classes) for base in own.__mro__}
    known = {"zoray", "pydantic", "__main__", *sys.stdlib_module_names}
    names = [name for name in modules if name.partition(".")[0] not in known]
    sources = set()
    for name in names:
        with suppress(KeyError, OSError, TypeError):  # a class from a pickle has no source
            sources.add(source_of(sys.modules[name]).encode())
    folder = config.task.functions_dir
    if folder and names:
        files = imported_files(Path(local_copy(folder)), names)
        sources.update(file.read_bytes() for file in files if file.suffix == ".py")
    digests = sorted(hashlib.sha256(source).hexdigest() for source in sources)
    return [keys, digests, source_digests({"task.kind": config.task.kind}, folder)]


def _as_text(value: object) -> str:
    try:
        return json.dumps(value, default=_as_json, skipkeys=True)
    except ValueError:  # it contains itself
        return type(value).__name__


def _as_json(value: object) -> object:
    """Return the content of a record or a set. Of another object, such as a tokenizer, only the class is known."""
    if isinstance(value, TaskSection):
        return of_section(value)
    if isinstance(value, set | frozenset):
        return sorted(map(_as_text, value))
    if is_dataclass(value) and not isinstance(value, type | Keys):
        return {field.name: getattr(value, field.name, None) for field in fields(value) if field.compare}
    return type(value).__name__
