"""Finds the source of a program's functions, and reduces them and dataclasses to the calls of `user_code.portable`."""

from __future__ import annotations
import __future__

import ast
import copy
import dis
import functools
import inspect
import warnings
from collections.abc import Iterator
from types import CodeType
from typing import Any

import cloudpickle

from zoray.user_code.portable import Bytecode, Source, fill_dataclass, innermost
from zoray.user_code.variables import instructions

type _Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

_OPTIONS = ("init", "repr", "eq", "order", "unsafe_hash", "frozen", "slots")
"""The options of `dataclass` on which its methods depend."""


def bytecode_of(code: CodeType) -> Bytecode:
    """Return a code object as plain data, which any Python can unpickle."""
    inner = tuple(bytecode_of(constant) if isinstance(constant, CodeType) else constant for constant in code.co_consts)
    _, arguments = cloudpickle.cloudpickle._code_reduce(code)
    return Bytecode(tuple(inner if argument is code.co_consts and inner else argument for argument in arguments))


def source_of(code: CodeType) -> Source | None:
    """Return a source that compiles to the same code. There is none if `exec` has made it, or its file has changed."""
    flags = code.co_flags & __future__.annotations.compiler_flag
    for definition, owner in _definitions(code):
        module = _enclosed(definition, owner, code.co_freevars)
        with warnings.catch_warnings(action="ignore"):  # the program has had them
            compiled = innermost(compile(module, code.co_filename, "exec", flags, dont_inherit=True))
        if _operations(compiled) == _operations(code):
            text = ast.unparse(module)  # without comments, which may have secrets
            return Source(text, flags, code.co_filename, code.co_firstlineno, code.co_name, code.co_qualname)
    return None


def without_generated_methods(owner: Any, reduced: Any) -> Any:
    """Return what cloudpickle has made of a class. A dataclass gets its generated methods when it is loaded."""
    if "__dataclass_params__" not in vars(owner):
        return reduced
    make, arguments, state, _, _, set_state = reduced
    attributes, _ = state
    generated = [name for name, value in attributes.items() if _is_generated(value)]
    for name in generated:
        del attributes[name]
    attributes.pop("__replace__", None)  # `copy.replace` finds a private function of this Python there
    options = {name: getattr(owner.__dataclass_params__, name) for name in _OPTIONS}
    return make, arguments, (set_state, state, generated, options), None, None, fill_dataclass


def _is_generated(value: Any) -> bool:
    if not inspect.isfunction(value):
        return False
    code = inspect.unwrap(value).__code__
    return bool(code.co_filename == "<string>" and code.co_qualname.startswith("__create_fn__"))


def _definitions(code: CodeType) -> Iterator[tuple[_Definition, str]]:
    """Yield each definition that a code object may have come from, with the name of the class around it."""
    if code.co_names == ("_tuple_new",) and code.co_filename == "<string>":  # `namedtuple` has made it
        fields = "".join(f"{name}, " for name in code.co_varnames[1:])
        yield from _by_line(f"lambda _cls, {fields}: _tuple_new(_cls, ({fields}))")[1]
        return
    try:
        lines, _ = inspect.findsource(code)
        yield from _by_line("".join(lines)).get(code.co_firstlineno, ())
    except (OSError, SyntaxError):
        return


@functools.lru_cache(64)
def _by_line(text: str) -> dict[int, list[tuple[_Definition, str]]]:
    """Return the definitions of a module by their first lines, each with the name of the innermost class around it."""
    definitions: dict[int, list[tuple[_Definition, str]]] = {}
    with warnings.catch_warnings(action="ignore"):
        pending: list[tuple[ast.AST, str]] = [(ast.parse(text), "")]
    for node, owner in pending:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            first = node if isinstance(node, ast.Lambda) or not node.decorator_list else node.decorator_list[0]
            definitions.setdefault(first.lineno, []).append((node, owner))
        pending += [
            (child, node.name if isinstance(node, ast.ClassDef) else owner) for child in ast.iter_child_nodes(node)
        ]
    return definitions


def _enclosed(definition: _Definition, owner: str, free: tuple[str, ...]) -> ast.Module:
    """Return the module of a `Source.text`. What is evaluated outside of the function is pickled, and so left out."""
    bare = copy.deepcopy(definition)
    parameters = bare.args
    parameters.defaults = []
    parameters.kw_defaults = [None] * len(parameters.kwonlyargs)
    for parameter in ast.walk(parameters):
        if isinstance(parameter, ast.arg):
            parameter.annotation = None
    if not isinstance(bare, ast.Lambda):
        bare.decorator_list = []
        bare.type_params = []
        bare.returns = None
    # Leading underscores do not count in the prefix of private names, and keep the class from hiding a global.
    module: Any = ast.parse(f"def enclosing({', '.join(free)}):\n class ___{owner}: pass")
    module.body[0].body[0].body = [ast.Expr(bare) if isinstance(bare, ast.Lambda) else bare]
    enclosed: ast.Module = ast.fix_missing_locations(module)
    return enclosed


def _operations(code: CodeType) -> list[object]:
    """Return what a code object does, without what depends on its place: qualified names, and how it calls."""
    operations: list[object] = [code.co_varnames, code.co_freevars]
    for step in instructions(code):
        is_placed = isinstance(step.argval, CodeType) or "<locals>" in str(step.argval) or step.opcode in dis.hasjrel
        if step.opname not in ("PUSH_NULL", "EXTENDED_ARG"):
            operations.append((step.opname, None if is_placed else repr(step.argval)))
    return operations
