"""Finds the examples in the docstrings of the source, and runs them as doctests."""

from __future__ import annotations

import ast
import doctest
from collections.abc import Iterator
from functools import cache
from typing import Any

from docs import api
from tests.support.paths import MODEL, ROOT

ON_A_RUN = [
    "launch.control:train",
    "launch.control:open",
    "launch.control:Run",
    *(f"launch.control:Run.{member}" for member in api.run_members()),
    "zoray.ledger.log:Ledger",
]
"""The examples that share one run on Ray, in the order in which they continue one another."""


@cache
def examples() -> dict[str, doctest.DocTest]:
    """Return the doctest of each docstring that has one, by `module:name`. The name of a module's own is empty."""
    doctests = {}
    for path in sorted(path for package in ("zoray", "actors", "launch") for path in (ROOT / package).rglob("*.py")):
        source = path.read_text("utf-8")
        if ">>> " not in source:
            continue
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        for name, node in _definitions(ast.parse(source), ""):
            docstring = ast.get_docstring(node, clean=False) or ""
            if ">>> " in docstring:
                key = f"{module}:{name}"
                doctests[key] = doctest.DocTestParser().get_doctest(
                    docstring, {}, key, str(path), node.body[0].lineno - 1
                )
    return doctests


def _definitions(node: Any, name: str) -> Iterator[tuple[str, Any]]:
    yield name, node
    for child in node.body:
        if isinstance(child, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            yield from _definitions(child, f"{name}.{child.name}".removeprefix("."))


def set_up() -> dict[str, Any]:
    """Run the setup that docs/api.md shows, which writes files into the working directory. Return its variables."""
    variables = {"__name__": "__main__"}
    exec(api.SETUP.replace('"tests/model"', repr(str(MODEL))), variables)
    return variables


def run_example(name: str, variables: dict[str, Any]) -> None:
    """Run an example, which may change the variables. Fail with doctest's report if it prints something else."""
    example = examples()[name]
    example.globs = variables
    report: list[str] = []
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.FAIL_FAST)
    result = runner.run(example, out=report.append, clear_globs=False)
    assert result.attempted and not result.failed, "".join(report)
