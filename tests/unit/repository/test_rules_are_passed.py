"""Defaults of `rules` are for programs of earlier releases. A call of ours that relied on one would get old rules."""

import ast
import re

import pytest

from tests.support.paths import ROOT

NAMES = {"rules", "data_rules", "model_rules"}
OF_ONE_VALUE = {"as_text", "as_texts", "sole_item", "is_chat", "find_label", "trainable_name"}
"""The functions that may get `ANY_RULES`. None of them reads a file."""


def parameters(node):
    """Yield the name of each parameter of a function or a class, its position, and whether it has a default."""
    if isinstance(node, ast.FunctionDef):
        names = [argument.arg for argument in node.args.args if argument.arg != "self"]
        for position, name in enumerate(names):
            yield name, position, position >= len(names) - len(node.args.defaults)
        for argument, default in zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True):
            yield argument.arg, None, default is not None
    elif isinstance(node, ast.ClassDef):
        for member in node.body:
            if isinstance(member, ast.AnnAssign):
                yield member.target.id, None, member.value is not None
            elif getattr(member, "name", "") == "__init__":
                yield from parameters(member)


def faults(sources):
    """Return the place of each use that leaves the rules to a default, or fixes them. Sources go by their modules."""
    trees = {module: ast.parse(source) for module, source in sources.items()}
    takers = {
        f"{module}.{node.name}": (name, position)
        for module, tree in trees.items()
        for node in tree.body
        for name, position, has_default in parameters(node)
        if name in NAMES and has_default
    }
    imports = {
        f"{module}.{alias.asname or alias.name}": f"{node.module}.{alias.name}"
        for module, tree in trees.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }

    def resolved(module, node):
        if isinstance(node, ast.Attribute):
            name = f"{resolved(module, node.value)}.{node.attr}"
        else:
            name = f"{module}.{getattr(node, 'id', '')}"
        while imports.get(name, name) != name:
            name = imports[name]
        return name

    def is_faulty(module, call):
        function, *arguments = (
            call.args if resolved(module, call.func) == "functools.partial" else [call.func, *call.args]
        )
        handed_on = [resolved(module, node) for node in (*arguments, *(keyword.value for keyword in call.keywords))]
        if any(name in takers and name.islower() for name in handed_on):  # as in `map(is_chat, cells)`
            return True
        callee = resolved(module, function)
        if callee not in takers:
            return False
        name, position = takers[callee]
        by_name = {keyword.arg: keyword.value for keyword in call.keywords}
        given = by_name.get(name) or dict(enumerate(arguments)).get(position)
        if getattr(given, "id", "") == "ANY_RULES":
            return callee.rpartition(".")[2] not in OF_ONE_VALUE
        return given is None or isinstance(given, ast.Constant)

    calls = [(module, node) for module, tree in trees.items() for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return [f"{module}:{call.lineno}" for module, call in calls if is_faulty(module, call)]


def own_sources():
    paths = [path.relative_to(ROOT) for name in ("zoray", "actors", "launch") for path in (ROOT / name).rglob("*.py")]
    return {
        ".".join(path.with_suffix("").parts).removesuffix(".__init__"): (ROOT / path).read_text()
        for path in paths
        if "compat" not in path.parts
    }


@pytest.mark.slow
def test_each_call_passes_the_rules():
    places = faults(own_sources())
    assert not places, " ".join(places)


@pytest.mark.slow
def test_only_released_functions_default_to_old_rules():
    released = "".join(path.read_text() for path in (ROOT / "tests" / "compatibility").glob("*/names.json"))
    defaults = re.compile(r"^def (\w+)\([^)]*rules: \w+ = \d", re.MULTILINE)
    names = [name for source in own_sources().values() for name in defaults.findall(source)]
    assert names and [name for name in names if f'"{name}(' not in released] == []


@pytest.mark.parametrize(
    "use", ["read(x)", "a.read(x)", "read(x, 3)", "read(x, rules=ANY_RULES)", "map(read, x)", "a.Reader()"]
)
def test_an_omission_is_found(use):
    defining = "def read(x, rules=3): ...\nclass Reader:\n    rules: int = 3"
    using = f"from p import a\nfrom p.a import read\nread(x, rules)\n{use}"
    assert faults({"p.a": defining, "p.b": using}) == ["p.b:4"]


@pytest.mark.slow
def test_only_one_module_compares_versions():
    name = r"""(?:\b(?:data_|model_)?rules|_rules\(\w+\)|_rules"\))"""
    comparison = re.compile(rf"{name} (?:[<>]=?|[=!]=|(?:not )?in) (?:\d|\(\d|range)")
    paths = [path for package in ("zoray", "actors", "launch") for path in (ROOT / package).rglob("*.*")]
    sources = [path for path in paths if path.suffix in (".py", ".jinja") and "compat" not in path.parts]
    assert [path.name for path in sources if comparison.search(path.read_text("utf-8"))] == ["versions.py"]
