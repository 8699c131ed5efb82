"""What imports must keep to, beyond the layers that `lint-imports` checks."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("zoray", "actors", "launch")

IMPORTERS = {
    "deepspeed": [f"zoray/_core/memory/{name}.py" for name in ("partitioning", "zero3")],
    "triton": ["zoray/_core/update/triton_kernel.py"],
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


@pytest.mark.slow
def test_the_core_runs_without_a_cluster() -> None:
    names = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for path in modules("zoray")
        if path.name not in ("__init__.py", "triton_kernel.py")
    ]
    code = (
        f"import importlib, sys\nfor name in {names!r}: importlib.import_module(name)\n"
        "print(sorted({'ray', 'deepspeed', 'prometheus_client'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True, capture_output=True, text=True)
    assert done.stdout.strip() == "[]"
