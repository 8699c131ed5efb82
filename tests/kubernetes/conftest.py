"""One node for all tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.kubernetes.cluster import Cluster, obstacle, running_cluster


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    if reason := obstacle():
        pytest.skip(reason)
    with running_cluster(tmp_path_factory.mktemp("laptop")) as cluster:
        yield cluster


@pytest.fixture
def cluster(node: Cluster, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """The tests are the steps of one story. After a failure the cluster is described, and the others are skipped."""
    if node.is_broken:
        pytest.skip("an earlier step has failed")
    failures = request.session.testsfailed
    yield node
    if request.session.testsfailed > failures:
        node.is_broken = True
        print(node.describe())
