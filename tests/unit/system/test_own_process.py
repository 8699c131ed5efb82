"""Zoray's processes never take a user's `launch.py` or `actors/` for their own."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from zoray import __version__


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "launch.py").write_text("print('launch of the user')")
    (tmp_path / "actors").mkdir()
    (tmp_path / "actors" / "__init__.py").write_text("print('actors of the user')")
    return tmp_path


def python(folder: Path, *words: str) -> str:
    environment = {**os.environ, "PYTHONPATH": "."}
    done = subprocess.run([sys.executable, *words], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_command_runs_none_of_the_users_files(project: Path) -> None:
    assert python(project, "-m", "zoray", "--version") == f"zoray {__version__}\n"
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"] == {
        "zoray": "zoray.__main__:main"
    }


def test_a_program_that_imports_zoray_keeps_its_own_modules(project: Path) -> None:
    assert python(project, "-c", "import zoray.errors, launch, actors") == "launch of the user\nactors of the user\n"
