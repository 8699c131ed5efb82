"""A copy of the stored runs, and one Ray for the commands that resume them."""

import pytest

from tests.compatibility.stored import copy_runs
from tests.support.commands import running_ray


@pytest.fixture
def runs(tmp_path, monkeypatch):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    return copy_runs(tmp_path / "runs")


@pytest.fixture(scope="package")
def local_ray(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZORAY_CACHE", str(tmp_path_factory.mktemp("cache")))
        with running_ray(cpus=4):
            yield
