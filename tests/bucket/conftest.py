"""One SeaweedFS for all tests of runs in buckets. Zoray reaches it through a proxy, which a test may give a rule."""

import secrets

import pytest
import s3fs

from tests.support.bucket import seaweed
from tests.support.bucket.proxy import Proxy, Request, serving


@pytest.fixture(scope="package")
def seaweed_port():
    with seaweed.server() as port:
        yield port


@pytest.fixture(scope="module")
def endpoint(seaweed_port):
    with serving(Proxy(seaweed_port)) as proxy, pytest.MonkeyPatch.context() as patch:
        for name, value in seaweed.environment(proxy.server_port).items():
            patch.setenv(name, value)
        yield proxy


@pytest.fixture(autouse=True)
def proxy(endpoint):
    s3fs.S3FileSystem.clear_instance_cache()
    endpoint.requests.clear()
    yield endpoint
    endpoint.rule = Request.forward


@pytest.fixture
def runs():
    """An `output_dir` of the test's own."""
    return f"s3://{seaweed.BUCKET}/{secrets.token_hex(4)}"
