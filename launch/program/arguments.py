"""Turns the keys of a call into the overrides of a command. Rows and code among them are written to files first."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

from launch.program.code import Code
from launch.program.models import is_model_object, write_model
from launch.program.pickling import own_folder
from launch.program.rows import write_rows
from launch.program.trainer_objects import as_our_keys
from zoray.errors import ConfigError
from zoray.run_file.path_variables import expand_path, is_of_a_run
from zoray.schema import RunConfig
from zoray.schema.privacy import hiding_key
from zoray.schema.reward_keys import GRPO_TASK_KEYS
from zoray.schema.tasks.base import FUNCTION
from zoray.system.files import StoreError, local_copy
from zoray.user_code.functions import has_module

_DATA_KEY = re.compile(r"task\.(train|eval|prompts)|sites\.[^.]+\.(train|eval)")
_CODE_KEY = re.compile(r"objective|optimizer|loss|task\..+")
_ORDERED_KEY = re.compile(r"task\.(reward|reward_weights|metrics|choices|engine_args)")

_UNREADABLE = re.compile("[\x7f-\x9f\u2028\u2029\ud800-\udfff\ufeff\ufffe\uffff]")
"""Characters that JSON takes as they are, and YAML does not."""


class Arguments(NamedTuple):
    """The keys of a call, as a command takes them.

    Attributes:
        overrides: Texts `key=value`.
        code: The key of each function and class that was given as an object, by its `module:name`.
    """

    overrides: list[str]
    code: dict[str, str]


def as_arguments(keys: Mapping[str, Any], base: Mapping[str, Any], beside: Path | None, inputs: Path) -> Arguments:
    """Return the arguments for some keys, and write their rows and code into the new folder `inputs`.

    Args:
        base: The unchecked keys of the run file, or of the stored run. A section of `keys` is merged into its own.
        beside: Folder of the run file.

    Raises:
        ConfigError, DataError: A value cannot be stored.
    """
    inputs.mkdir()
    keys = as_our_keys(keys, base)
    code = Code()
    hidden_by = hiding_key({name.partition(".")[0]: value for name, value in {**base, **keys}.items()})

    def plain(value: Any, key: str) -> Any:
        if isinstance(value, Enum):
            return plain(value.value, key)
        if isinstance(value, os.PathLike):
            return os.fspath(value)
        if value is None or isinstance(value, str):
            return value
        if _DATA_KEY.fullmatch(key) and not _is_list_of_sources(value):
            if hidden_by:
                what = f"With {hidden_by}, a run stores no rows, and {key} is not a path."
                raise ConfigError(what, where=key, advice="Write the rows to a file outside of the runs, and name it.")
            return str(write_rows(value, inputs, key))
        if isinstance(value, Mapping):
            return {str(name): plain(inner, f"{key}.{name}") for name, inner in value.items()}
        if isinstance(value, list | tuple | range) or getattr(value, "ndim", None) == 1:
            return [plain(inner, key) for inner in value]
        if isinstance(value, set | frozenset) and not _ORDERED_KEY.fullmatch(key):
            return sorted((plain(inner, key) for inner in value), key=str)
        if key == "task.reward" and is_model_object(value):
            return str(write_model(value, inputs))
        if callable(value) and _CODE_KEY.fullmatch(key):
            return code.add(value, key)
        return _scalar(value, key)

    given = dict(_flattened({name: plain(value, name) for name, value in keys.items()}, {"task": {}, **base}))
    named = _named_modules(given, base, beside, code)
    if code.objects:
        given["task.functions_dir"] = str(code.write(inputs, named))
    elif named and _functions_dir(given, base) is None:  # they may be beside the script, where a command does not look
        given["task.functions_dir"] = str(next(iter(named.values())))
    return Arguments([_override(key, value) for key, value in given.items()], code.keys)


def _is_list_of_sources(value: object) -> bool:
    """Return whether a value lists paths or data sets, and not rows."""
    return isinstance(value, list | tuple) and bool(value) and not isinstance(value[0], Mapping)


def _scalar(value: Any, key: str) -> Any:
    """Return a number of NumPy or torch as Python's, and a data type of torch as its name."""
    number = value.item() if getattr(value, "shape", None) == () and not isinstance(value, type) else value
    if isinstance(number, int | float):
        return number
    if (type(value).__module__, type(value).__name__) == ("torch", "dtype"):
        return str(value).removeprefix("torch.")
    if (name := key.partition(".")[0]) not in (*RunConfig.model_fields, *GRPO_TASK_KEYS):
        advice = "See docs/configuration.md for the keys, and docs/trl.md for those of other trainers."
        raise ConfigError(f"There is no key {name}.", where=key, advice=advice)
    advice = "Give what a run file would have: a text, a number, a list or a dict (docs/configuration.md)."
    if key in ("model", "teacher"):
        advice = "Every replica loads the model itself: save it with save_pretrained, and name that folder."
    raise ConfigError(f"{key} cannot be of type {type(value).__name__}.", where=key, advice=advice)


def _flattened(keys: Mapping[str, Any], base: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the keys with dots where they go into a section of `base`. Any other value replaces that of `base`."""
    for name, value in keys.items():
        old = base.get(name)
        is_section = isinstance(value, dict) and isinstance(old, dict) and all(map(str.isidentifier, value))
        # The one key of `trainable` is its kind, and two kinds do not mix.
        if is_section and value and (name != "trainable" or value.keys() == base[name].keys()):
            yield from _flattened(value, base[name], f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _functions_dir(given: Mapping[str, Any], base: Mapping[str, Any]) -> Any:
    task = base.get("task")
    in_base = task.get("functions_dir") if isinstance(task, dict) else None
    return given.get("task.functions_dir", in_base or base.get("task.functions_dir"))


def _named_modules(
    given: Mapping[str, Any], base: Mapping[str, Any], beside: Path | None, code: Code
) -> dict[str, Path]:
    """Return the user's modules that the keys name as texts, each with the folder that has it."""
    folders = [folder for folder in (beside, Path.cwd()) if folder]
    if isinstance(chosen := _functions_dir(given, base), str):
        is_own = "task.functions_dir" in given or (beside is not None and not is_of_a_run(base, beside))
        if is_own:
            chosen = expand_path(chosen, "task.functions_dir", "the call or its run file", folders)
        try:
            chosen = os.path.expanduser(local_copy(chosen))
        except StoreError as error:
            raise ConfigError(f"{error.what}.", where="task.functions_dir", advice=error.advice) from error
        folders = [*(folder / chosen for folder in folders), *folders]
    modules = {}
    for name in _names(dict(_leaves(base)) | dict(_leaves(given))):
        module = name.partition(":")[0]
        folder = next((folder for folder in folders if has_module(folder, name)), None) or own_folder(module)
        if folder and name not in code.keys:
            modules[module] = folder
    return modules


def _leaves(keys: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in keys.items():
        if isinstance(value, dict):
            yield from _leaves(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _names(leaves: Mapping[str, Any]) -> Iterator[str]:
    for key, value in leaves.items():
        for text in value if isinstance(value, list) else [value]:
            if _CODE_KEY.fullmatch(key) and isinstance(text, str) and re.fullmatch(FUNCTION, text):
                yield text


def _override(key: str, value: Any) -> str:
    if key == "run_name" and value is not None:  # it is read as typed
        return f"{key}={value}"
    text = _UNREADABLE.sub(lambda match: f"\\u{ord(match[0]):04x}", json.dumps(value, ensure_ascii=False))
    return f"{key}={text}"
