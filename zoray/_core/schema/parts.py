"""Finds the class that a key names: one of Zoray's registry, or the user's own `package.module:Class`."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from typing import Any

from zoray._core.functions import import_name
from zoray._core.registry import Registry
from zoray._core.schema.section import invalid
from zoray._core.schema.spelling import meant
from zoray.errors import ConfigError

_PUBLIC_BASES = {"optimizer": "zoray.SlopeOptimizer", "loss": "zoray.Loss", "task.kind": "zoray.TaskSection"}


def find_part(registry: Registry, name: object, key: str, base: type, task: Any) -> Any:
    """Return the class, or raise `invalid`.

    Args:
        base: is the class from which the user's must derive.
        task: is the section `task`, checked or not. Its `functions_dir` may have the user's module.
    """
    name = str(name)
    if name in registry:
        return registry[name]
    if not re.fullmatch(r"[\w.]+:\w+", name):
        close = meant(name, registry)
        advice = f"Use {', '.join(registry)}, or a class of your own: package.module:Class."
        raise invalid(key, f"There is no {key} {name!r}.", f"Did you mean {close}?" if close else advice)
    folder = task.get("functions_dir") if isinstance(task, Mapping) else getattr(task, "functions_dir", None)
    try:
        part = import_name(name, key, folder if isinstance(folder, str) else None)
    except ConfigError as error:
        raise invalid(key, error.what, error.advice or "") from error
    if not (isinstance(part, type) and issubclass(part, base)):
        what = f"{name} is not a subclass of {_PUBLIC_BASES[key]}."
        raise invalid(key, what, "Derive it from that class, as docs/extending.md shows.")
    if inspect.isabstract(part):
        missing = ", ".join(sorted(vars(part)["__abstractmethods__"]))
        raise invalid(key, f"{name} lacks these methods: {missing}.", "Write them, as docs/extending.md shows.")
    return part
