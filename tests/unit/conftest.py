"""What unit tests of several packages share: a finished run, and a user's own modules."""

from __future__ import annotations

import shutil
import sys
from importlib import import_module
from pathlib import Path

import pytest

from zoray.run.folder import RunFolder


@pytest.fixture(scope="session")
def built(tmp_path_factory):
    """The run of `build_run` with its defaults. A test that changes a run takes `copied`."""
    from tests.support.run_builder import build_run  # it imports torch, which many files do without

    return build_run(tmp_path_factory.mktemp("built"))


@pytest.fixture
def copied(built, tmp_path):
    """A copy of that run, as tmp_path/runs/tiny."""
    return RunFolder(Path(shutil.copytree(built.folder.path, tmp_path / "runs" / "tiny")))


@pytest.fixture
def own_module(tmp_path, monkeypatch):
    """`own_module(name, source)` imports a module as one beside the user's script."""
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.syspath_prepend(folder)

    def make(name, source):
        (folder / f"{name}.py").write_text(source)
        monkeypatch.setitem(sys.modules, name, None)  # so that it is removed after the test
        del sys.modules[name]
        return import_module(name)

    return make


@pytest.fixture
def without_earlier_copies(monkeypatch):
    """Forget the stored modules of earlier runs: their finder would win over the folder of the test's program."""
    monkeypatch.setattr(
        sys, "meta_path", [each for each in sys.meta_path if type(each).__name__ != "_UserModuleFinder"]
    )
