"""The environment and the fixtures of all tests."""

from __future__ import annotations

import atexit
import gc
import itertools
import os
import re
import secrets
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import typer.main
from hypothesis import HealthCheck, settings

from tests.support import sampling
from tests.support.s3 import S3
from tests.support.tiny_models import (
    TinyModel,
    make_model,
    make_tokenizer,
)

# These helpers assert for a test, so pytest should show the values when they fail.
for _name in ("architectures", "continuing", "delay", "ray_nodes", "ray_runs", "render"):
    pytest.register_assert_rewrite(f"tests.support.{_name}")

# How long an example takes is the machine's affair, which may be busy with the tests beside these.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")

# A shell has what it runs in the background ignore Ctrl-C, and every command that a test starts would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# With Python's default of 700, collecting garbage takes a tenth of the unit tests' time.
gc.set_threshold(100_000)

# Read by huggingface_hub when it is imported.
os.environ.setdefault("HF_HUB_OFFLINE", "1")
os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")

# Runs with other numbers of replicas are compared bit for bit, so all must have the same number of threads.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# Without this file Ray asks the clouds' metadata addresses at every start, even with usage statistics off.
_RAY_BOOTSTRAP = Path.home() / "ray_bootstrap_config.yaml"
if not _RAY_BOOTSTRAP.exists():
    _RAY_BOOTSTRAP.write_text("{}\n")
os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")
# No test may reach the cluster that its developer works with.
os.environ.pop("RAY_ADDRESS", None)

_FOLDER_NUMBERS = itertools.count()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fresh-workers", action="store_true", help="start commands and Ray jobs without shared imports")


def pytest_configure(config: pytest.Config) -> None:
    """Start the one fork server of all commands and replicas, on Linux. The workers of pytest-xdist find it."""
    from actors.cluster.preloaded import LIBRARIES
    from actors.replica.fork_server import server_for_children
    from zoray.system.devices import driver_cuda_version

    config.pluginmanager.register(sampling)
    if re.search(r"not (\([\w ]*)?gpu", config.getoption("markexpr")) and driver_cuda_version():  # runs would take them
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    if not config.getoption("--fresh-workers"):
        server = ExitStack()
        server.enter_context(server_for_children(LIBRARIES, with_worker=()))
        config.add_cleanup(server.close)


def pytest_collection_finish() -> None:
    gc.freeze()  # the imported modules stay, and each full collection would walk them for seconds
    atexit.register(gc.unfreeze)  # or Triton reports its objects as leaks


@pytest.fixture(scope="session", autouse=True)
def _command_line_built_once() -> Iterator[None]:
    """Typer would read the signatures of all verbs for each command, which takes longer than most commands."""
    get_command = cache(typer.main.get_command)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("typer.main.get_command", get_command)
        patch.setattr("typer.testing._get_command", get_command, raising=False)
        yield


@pytest.fixture
def fresh_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands start as a user's do, and each run has a fork server of its own: for imports, signals and namespaces."""
    monkeypatch.delenv("ZORAY_FORK_SERVER", raising=False)


@pytest.fixture
def connections(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The address of every attempt to connect that this process makes during the test."""
    addresses = []
    connect = socket.socket.connect

    def record(self: socket.socket, address: Any) -> None:
        addresses.append(address)
        connect(self, address)

    monkeypatch.setattr(socket.socket, "connect", record)
    return addresses


@pytest.fixture
def shared_ray(local_ray: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands join the Ray of the test's folder, and start none. Replicas get its environment, not the command's."""
    import ray

    monkeypatch.setenv("RAY_ADDRESS", ray.get_runtime_context().gcs_address)


@pytest.fixture(scope="session")
def s3_server() -> Iterator[str]:
    """Address of moto's server; this process and those it starts find it by `AWS_ENDPOINT_URL`."""
    import logging

    from moto.s3.responses import S3Response
    from moto.server import ThreadedMotoServer

    put_object = S3Response.put_object
    one_at_a_time = threading.Lock()

    def put_atomically(response: Any) -> Any:
        """moto checks a condition and writes without a lock, so two writers could win one race."""
        with one_at_a_time:
            return put_object(response)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    address = "http://{}:{}".format(*server.get_host_and_port())
    environment = {
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": address,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(S3Response, "put_object", put_atomically)
        for name, value in environment.items():
            patch.setenv(name, value)
        yield address
    server.stop()


@pytest.fixture
def one_race(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each lock tests its bucket with one race of two uploads, not with many. For tests of other things."""
    monkeypatch.setattr("zoray.ledger.store.objects._RACES", 1)


@pytest.fixture
def s3(s3_server: str, one_race: None) -> S3:
    """An empty bucket of a real server of the S3 protocol."""
    import boto3
    import s3fs

    s3fs.S3FileSystem.clear_instance_cache()
    store = S3(s3_server, f"bucket-{secrets.token_hex(4)}", boto3.client("s3", endpoint_url=s3_server))
    store.client.create_bucket(Bucket=store.bucket)
    return store


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """As pytest's own, which lists the folders of all earlier tests to find a free number."""
    name = re.sub(r"\W", "_", request.node.name)[:30]
    return tmp_path_factory.mktemp(f"{name}_{next(_FOLDER_NUMBERS)}", numbered=False)


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))


@pytest.fixture(scope="session")
def tiny_tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Any]:
    """`tiny_tokenizer(**special_tokens)`: a word-level tokenizer over SENTENCES, of at most VOCABULARY tokens."""
    return make_tokenizer


@pytest.fixture(scope="session")
def tiny_model() -> TinyModel:
    """Makes tiny models with `make_model`."""
    return make_model
