"""No string names a module of a higher layer. `lint-imports` sees only import statements."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterator
from functools import cache

import pytest

from tests.support.paths import ROOT

PACKAGES = ("zoray", "actors", "launch")

ENTRY_POINTS = {("zoray", "launch.control"), ("zoray.__main__", "launch.cli")}
"""`zoray.train`, `zoray.open` and `zoray.Run`; and the command."""

_MODULE = rf"(?:{'|'.join(PACKAGES)})(?:\.\w+)+"


@cache
def layers() -> list[dict[str, int]]:
    """Return for each contract of layers the depth of its modules. The highest has 0."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["importlinter"]["contracts"]
    return [
        {
            ".".join([*contract.get("containers", ()), name.strip()]): depth
            for depth, layer in enumerate(contract["layers"])
            for name in layer.split("|")
        }
        for contract in contracts
        if contract["type"] == "layers"
    ]


def is_forbidden(importer: str, imported: str) -> bool:
    """Return whether a contract has `imported` above `importer`, or beside it."""
    for depths in layers():
        own, other = (
            next((n for n in depths if f"{module}.".startswith(f"{n}.")), "") for module in (importer, imported)
        )
        if own and other and own != other and depths[other] <= depths[own]:
            return True
    return False


def named_modules(source: str) -> Iterator[str]:
    """Yield the dotted names that strings are, or import as code. A sentence that mentions one does not count."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from re.findall(rf"\A({_MODULE})(?::[\w.]*|\.)?\Z", node.value)
            yield from re.findall(rf"(?:\A|; )(?:import|from) ({_MODULE})", node.value)


def upward_names(module: str, source: str) -> list[str]:
    return [name for name in named_modules(source) if is_forbidden(module, name) and (module, name) not in ENTRY_POINTS]


@pytest.mark.slow
def test_no_string_names_a_module_of_a_higher_layer() -> None:
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path for path in paths}
    del modules["zoray.user_code.moved"]  # a pickle may name any module, and its table says where that is today
    found = {module: upward_names(module, path.read_text("utf-8")) for module, path in modules.items()}
    assert {module: names for module, names in found.items() if names} == {}


@pytest.mark.parametrize(
    ("module", "source", "count"),
    [
        ("zoray.system.files", 'resolve_name("zoray.step.trainables.lora:Lora")', 1),
        ("zoray.schema.tasks.base", 'encoder = "zoray.data.encoders.base:Encoder"', 1),
        ("zoray.step.plan", 'import_module(f"zoray.step.trainables.{name}")', 1),
        ("zoray.step.engines", 'import_module("launch.control")', 1),
        ("actors.replica.actor", 'code = "import sys; import actors.cluster.server"', 1),
        ("actors.cluster.pool", 'import_module("actors.replica.actor")', 0),
        ("zoray.schema.run", 'advice = "Let zoray.config.load find it."', 0),
    ],
)
def test_each_form_of_such_a_string_is_found(module: str, source: str, count: int) -> None:
    assert len(upward_names(module, source)) == count
