"""Which tests of a file are of public behavior: those that use no private name, not even through the file's helpers.

A private name is an attribute with a leading underscore, a path into `_core` or `_internal` in a string, or a name that
is imported from there and that no release has offered.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Set

_PRIVATE_PATH = re.compile(r"\b(zoray[./]_core|(actors|launch)[./]_internal)\b")
_PRIVATE_ATTRIBUTE = re.compile(r"_(?!_|(replace|asdict|fields|exit)$)")  # Python's own are public
_SUITE_MARKER = re.compile(r"^(@|pytestmark = )pytest\.mark\.(slow|release)$\n?", re.MULTILINE)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_IMPORTS = (ast.Import, ast.ImportFrom)


class Source:
    """The top-level statements of a file of tests."""

    def __init__(self, text: str) -> None:
        self._statements = [part for statement in ast.parse(text).body for part in _split(statement)]
        names = {statement: set(_defined(statement)) for statement in self._statements}
        self._direct = {}
        for statement in self._statements:
            used = set(_used(statement))
            self._direct[statement] = {other for other in self._statements if names[other] & used}
        self._tests = {
            statement: statement.name
            for statement in self._statements
            if isinstance(statement, _FUNCTIONS) and statement.name.startswith("test")
        }
        for_all = set(filter(_applies_to_all, self._statements))
        for test in self._tests:
            self._direct[test] |= for_all

    def tests(self) -> dict[str, set[str]]:
        """Return the code of each test and of all that it needs in this file.

        Imports and comments are left out, and so are the markers that only say in which suite a test runs.
        """
        statements = (node for node in self._statements if not isinstance(node, _IMPORTS))
        code = {node: text for node in statements if (text := _SUITE_MARKER.sub("", ast.unparse(node)))}
        return {name: {code[node] for node in self._needs(test) & code.keys()} for test, name in self._tests.items()}

    def public_part(self, offered: Set[str]) -> str:
        """Return the file without the statements that need a private name, so that it imports once those are gone."""
        private = {top for top in self._statements if any(_is_private(node, offered) for node in ast.walk(top))}
        return "\n\n".join(ast.unparse(top) for top in self._statements if private.isdisjoint(self._needs(top))) + "\n"

    def _needs(self, statement: ast.stmt) -> set[ast.stmt]:
        needed = {statement}
        while more := set().union(*map(self._direct.get, needed)) - needed:
            needed |= more
        return needed


def _split(statement: ast.stmt) -> list[ast.stmt]:
    if isinstance(statement, ast.ImportFrom):
        return [ast.ImportFrom(statement.module, [alias], statement.level) for alias in statement.names]
    return [statement]


def _defined(node: ast.AST) -> Iterator[str]:
    """Yield the module's names that a statement binds, or whose items it sets."""
    match node:
        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
            yield name
        case ast.Name(name, ast.Store()) | ast.Subscript(ast.Name(name), _, ast.Store()):
            yield name
        case ast.alias(name, alias):
            yield alias or name.partition(".")[0]
        case _ if not isinstance(node, ast.comprehension):
            for child in ast.iter_child_nodes(node):
                yield from _defined(child)


def _used(statement: ast.stmt) -> Iterator[str]:
    """Yield names, also those of fixtures: in parameters, and in strings. A function may be `f"{__name__}:name"`."""
    for node in ast.walk(statement):
        match node:
            case ast.Name(name) | ast.arg(name):
                yield name
            case ast.Call(ast.Attribute(_, "usefixtures" | "getfixturevalue"), arguments):
                yield from (argument.value for argument in arguments if isinstance(argument, ast.Constant))
            case ast.Constant(str(text)):
                yield from re.findall(r":(\w+)", text)


def _applies_to_all(statement: ast.stmt) -> bool:
    decorators = getattr(statement, "decorator_list", [])
    return "pytestmark" in _defined(statement) or any("autouse=True" in ast.unparse(node) for node in decorators)


def _is_private(node: ast.AST, offered: Set[str]) -> bool:
    match node:
        case ast.ImportFrom(str(module), aliases) if _PRIVATE_PATH.match(module):
            return any(alias.name not in offered for alias in aliases)
        case ast.alias(text) | ast.Constant(str(text)):
            return bool(_PRIVATE_PATH.search(text))
        case ast.Attribute(ast.Name("self")):  # of a class of the tests
            return False
        case ast.Attribute(_, name):
            return bool(_PRIVATE_ATTRIBUTE.match(name))
    return False
