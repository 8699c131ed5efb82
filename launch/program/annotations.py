"""Gives a pickle the annotations of a function or a class, which Python evaluates only when they are asked for.

cloudpickle leaves out those of a class, and fails if those of a function name what only type checkers import.
"""

import inspect
import typing
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FunctionType
from typing import Any


def with_class_annotations(owner: type, reduced: Any) -> Any:
    """Return what cloudpickle has made of a class, with the annotations among its attributes."""
    try:
        annotations = inspect.get_annotations(owner)
    except NameError:
        annotations = _as_texts(owner)
    attributes, _ = reduced[2]
    for name in ("__annotations_cache__", "__annotate_func__", "__classdictcell__"):
        attributes.pop(name, None)
    if annotations:
        attributes["__annotations__"] = annotations
    return reduced


@contextmanager
def readable_annotations(function: Any) -> Iterator[None]:
    """During the block, a function has its annotations as texts if they cannot be evaluated."""
    annotate = None
    try:
        inspect.get_annotations(function)
    except NameError:
        annotate = function.__annotate__
        function.__annotations__ = _as_texts(function)
    try:
        yield
    finally:
        if annotate:
            function.__annotate__ = annotate


def evaluate_annotations(function: FunctionType, reduced: Any) -> None:
    """Pickle the types that annotations name. As texts they would need globals that only the program has."""
    _, attributes = reduced[2]
    if any(isinstance(annotation, str) for annotation in attributes["__annotations__"].values()):
        with suppress(Exception):  # a name may exist for type checkers alone
            attributes["__annotations__"] = typing.get_type_hints(function, include_extras=True)


def _as_texts(owner: Any) -> dict[str, Any]:
    from annotationlib import Format, get_annotations  # only a Python that has it can fail to evaluate them

    return get_annotations(owner, format=Format.STRING)
