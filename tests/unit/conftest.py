"""A finished run that the unit tests share."""

import shutil
from pathlib import Path

import pytest

from zoray._core.run.folder import RunFolder


@pytest.fixture(scope="session")
def built(tmp_path_factory):
    """The run of `build_run` with its defaults. A test that changes a run takes `copied`."""
    from tests.unit.run_builder import build_run  # it imports torch, which many files do without

    return build_run(tmp_path_factory.mktemp("built"))


@pytest.fixture
def copied(built, tmp_path):
    """A copy of that run, as tmp_path/runs/tiny."""
    return RunFolder(Path(shutil.copytree(built.folder.path, tmp_path / "runs" / "tiny")))
