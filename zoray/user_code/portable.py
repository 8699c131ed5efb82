"""What a pickle calls so that any later Python can load it. Bytecode runs only on the Python that has made it.

A function is stored with its source, and a dataclass without the methods that Python has generated for it.
`launch.program.sources` writes these calls, so the names and the arguments here are part of a run's format.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from types import CodeType
from typing import Any, NamedTuple, cast

PYTHON = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
"""What decides whether pickled bytecode can run."""


class Bytecode(NamedTuple):
    """The arguments of `CodeType` in some Python. Those of inner functions are among the constants."""

    arguments: tuple[Any, ...]


class Source(NamedTuple):
    """A function's source.

    Attributes:
        text: A module with a function, which has a class, which has this function. They provide its free variables,
            and the prefix of its private names.
        flags: The flags for `compile`.
    """

    text: str
    flags: int
    file: str
    line: int
    name: str
    qualified_name: str


def load_code(python: str, bytecode: Bytecode, source: Source) -> CodeType:
    """Return the code of a function that some Python has stored."""
    if python == PYTHON:
        return cast(CodeType, _built(bytecode))  # it has the exact lines, for tracebacks
    code = innermost(compile(source.text, source.file, "exec", source.flags, dont_inherit=True))
    return code.replace(co_name=source.name, co_qualname=source.qualified_name, co_firstlineno=source.line)


def _built(value: Any) -> Any:
    if isinstance(value, Bytecode):
        return CodeType(*_built(value.arguments))
    return tuple(map(_built, value)) if isinstance(value, tuple) else value


def innermost(code: CodeType) -> CodeType:
    """Return the function's own code in that of a `Source.text`."""
    for _ in ("function", "class", "own"):
        (code,) = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return code


def fill_dataclass(owner: type, state: tuple[Callable[[type, Any], object], Any, list[str], dict[str, bool]]) -> None:
    """Give an empty class its pickled attributes, and let this Python generate the others.

    Args:
        state: The function that sets the attributes, its argument, the generated methods, and the options.
    """
    set_state, attributes, methods, options = state
    set_state(owner, attributes)
    # `dataclass` has consumed the class's own defaults, but it takes the fields of a base as they are.
    inherited = ("__dataclass_fields__", "__dataclass_params__", "__post_init__")
    base = type("Fields", (), {name: getattr(owner, name) for name in inherited if hasattr(owner, name)})
    twin: type = dataclasses.dataclass(**options)(type(owner.__name__, (base,), {}))
    for name in methods:
        setattr(owner, name, vars(twin)[name])
