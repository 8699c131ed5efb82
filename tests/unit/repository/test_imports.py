"""What imports must keep to, beyond the layers that `lint-imports` checks."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PACKAGES = ("zoray", "actors", "launch")

IMPORTERS = {
    "deepspeed": [f"zoray/shards/{name}.py" for name in ("partitioning", "zero3")],
    "triton": ["zoray/model/forward/softmax_kernel.py", "zoray/spsa/update/triton_kernel.py"],
}
"""Libraries that only these modules may import."""


def modules(package: str) -> list[Path]:
    return sorted((ROOT / package).rglob("*.py"))


def imported(path: Path) -> Iterator[str]:
    """The top-level names that a module imports, also late and for the type checker."""
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name.split(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module is not None and node.level == 0, f"{path}, line {node.lineno}: relative import"
            yield node.module.split(".")[0]


@pytest.mark.slow
@pytest.mark.parametrize(("library", "importers"), IMPORTERS.items())
def test_a_library_stays_in_its_modules(library: str, importers: list[str]) -> None:
    users = [str(path.relative_to(ROOT)) for name in PACKAGES for path in modules(name) if library in imported(path)]
    assert users == importers


def test_one_module_uses_the_private_parts_of_ray() -> None:
    users = [path.name for name in PACKAGES for path in modules(name) if "ray._private" in path.read_text("utf-8")]
    assert users == ["ray_private.py"]


def forbidden_imports(source: str, package: str) -> list[str]:
    """What a module of the tests imports from them, other than tests/support and the helpers of its own folder."""
    statements = re.findall(r"^ *((?:from|import) (?:tests\b|\.)[^(\n]*(?:\([^)]*\))?)", source, re.MULTILINE)
    names = []
    for node in ast.parse("\n".join(statements)).body:
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        names += [prefix + alias.name for alias in node.names]
    allowed = ("tests.support.", f"{package}.")
    return [name for name in names if not name.startswith(allowed) or re.search(r"\.(test_|conftest)", name)]


def test_no_test_imports_another() -> None:
    for path in modules("tests"):
        package = ".".join(path.parent.relative_to(ROOT).parts)
        assert not forbidden_imports(path.read_text("utf-8"), package), f"{path}: move these to tests/support"


@pytest.mark.parametrize(
    "source",
    [
        "import tests.oracle.test_grpo",
        "from tests.oracle import (\n    rows,\n    test_grpo,\n)",
        "def late():\n    from tests.oracle.conftest import model",
        "from tests.cluster.faults import install",
        "from . import test_grpo",
    ],
)
def test_each_form_of_such_an_import_is_found(source: str) -> None:
    assert len(forbidden_imports(source, "tests.oracle")) == 1


def test_each_unit_test_is_in_the_folder_of_a_package() -> None:
    unit = ROOT / "tests" / "unit"
    folders = {path.parent.relative_to(unit) for path in unit.rglob("test_*.py")} - {Path("repository")}
    sources = (ROOT / folder if folder.parts[0] in PACKAGES else ROOT / "zoray" / folder for folder in folders)
    assert [source for source in sources if not (source / "__init__.py").exists()] == []


@pytest.mark.slow
def test_the_core_runs_without_a_cluster() -> None:
    names = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for path in modules("zoray")
        if path.name not in ("__init__.py", "softmax_kernel.py", "triton_kernel.py")
    ]
    code = (
        f"import importlib, sys\nfor name in {names!r}: importlib.import_module(name)\n"
        "print(sorted({'ray', 'deepspeed', 'prometheus_client'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True, capture_output=True, text=True)
    assert done.stdout.strip() == "[]"
