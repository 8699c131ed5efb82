"""The fixtures of the tests on several Ray nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.ray_nodes import Cluster
from tests.support.ray_nodes import cluster as cluster
from tests.support.ray_nodes import model as model


@pytest.fixture(scope="session")
def undisturbed(model: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    """The ledger of the run on this machine alone, when nothing happens to it."""
    alone = Cluster(tmp_path_factory.mktemp("undisturbed"), model)
    try:
        alone.run("train", "run.yaml", "run_name=undisturbed")
        return alone.ledger("undisturbed")
    finally:
        alone.close()
