"""One Ray for the commands that resume stored runs."""

import pytest

from tests.support.commands import running_ray


@pytest.fixture(scope="package")
def local_ray(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZORAY_CACHE", str(tmp_path_factory.mktemp("cache")))
        with running_ray(cpus=4):
            yield
