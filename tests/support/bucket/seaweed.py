"""A real S3 server on loopback: SeaweedFS from conda-forge. moto has no lock, so it cannot decide a race."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from filelock import FileLock

from tests.support.paths import ROOT
from tests.support.ports import free_ports

VERSION = "4.18"
BUCKET = "runs"

_USERS = {"test": ["Admin", "Read", "List", "Write"], "renewed": ["Read", "List", "Write"], "reader": ["Read", "List"]}
"""What each user may do. A user's name is also its key and its secret."""

_ISSUED: dict[str, tuple[str, str]] = {}
"""The key and the secret that the server has made for a user with a policy."""

GUESTS_RUN = f"s3://{BUCKET}/restricted/first"
"""The run of which the user `desk` may be a guest, by the policy in the manual."""


def environment(port: int, user: str = "test") -> dict[str, str]:
    """Return the variables that lead a process to the server or proxy on a port, and nowhere else."""
    key, secret = _ISSUED.get(user, (user, user))
    return {
        "AWS_ACCESS_KEY_ID": key,
        "AWS_SECRET_ACCESS_KEY": secret,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_EC2_METADATA_DISABLED": "true",
    }


def program(version: str = VERSION) -> Path:
    """Return `weed`, which is installed into a cache at the first call."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "zoray-tests" / f"seaweedfs-{version}"
    cache.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{cache}.lock"):  # each worker of pytest-xdist has a server
        if not (cache / "bin" / "weed").exists():
            if shutil.which("micromamba") is None:
                pytest.skip("there is no micromamba to install SeaweedFS with")
            command = ["micromamba", "create", "-qy", "-p", cache, "-c", "conda-forge", f"seaweedfs={version}"]
            subprocess.run(command, check=True)
    return cache / "bin" / "weed"


@contextmanager
def server(version: str = VERSION) -> Iterator[int]:
    """Run a server with the bucket `BUCKET`, and yield its port."""
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    users = [
        {"name": name, "credentials": [{"accessKey": name, "secretKey": name}], "actions": actions}
        for name, actions in _USERS.items()
    ]
    with tempfile.TemporaryDirectory(prefix="zoray-") as folder, Path(folder, "log").open("w") as log:
        Path(folder, "users.json").write_text(json.dumps({"identities": users}))
        options = {
            **ports,
            "dir": folder,
            "ip": "127.0.0.1",
            "ip.bind": "127.0.0.1",
            "master.peers": "none",
            "master.telemetry": "false",
            "volume.max": 32,
            "volume.minFreeSpace": "100MiB",
            "filer.localSocket": f"{folder}/filer",
            "s3": "true",
            "s3.config": f"{folder}/users.json",
            "s3.localSocket": f"{folder}/s3",
            "s3.port.iceberg": 0,
            "s3.iam.readOnly": "false",
        }
        command = [program(version), "-logtostderr", "server", *(f"-{key}={value}" for key, value in options.items())]
        with subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process:
            try:
                deadline = time.monotonic() + 120
                while not _listens(ports["s3.port"]):
                    assert process.poll() is None and time.monotonic() < deadline, Path(log.name).read_text()[-3000:]
                    time.sleep(0.1)
                _make_bucket(ports["s3.port"])
                yield ports["s3.port"]
            finally:
                process.kill()


def add_guest(port: int) -> None:
    """Make the user `desk`. The server takes policies through its IAM API, and ignores those in its file of users."""
    page = (ROOT / "docs" / "guests.md").read_text("utf-8")
    (policy,) = re.findall(r"```json\n(.*?)```", page, re.DOTALL)
    policy = policy.replace("runs/", "restricted/").replace("my-bucket", BUCKET)
    iam = _client("iam", port)
    iam.create_user(UserName="desk")
    issued = iam.create_access_key(UserName="desk")["AccessKey"]
    created = iam.create_policy(PolicyName="guest", PolicyDocument=policy)["Policy"]
    iam.attach_user_policy(UserName="desk", PolicyArn=created["Arn"])
    _ISSUED["desk"] = issued["AccessKeyId"], issued["SecretAccessKey"]


def _client(service: str, port: int) -> Any:
    keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test"}
    config = Config(region_name="us-east-1", retries={"max_attempts": 10})
    return boto3.client(service, endpoint_url=f"http://127.0.0.1:{port}", config=config, **keys)


def _make_bucket(port: int) -> None:
    """Return once the bucket takes objects. For some seconds, a new server has no volume for them."""
    client = _client("s3", port)
    client.create_bucket(Bucket=BUCKET)
    for number in range(20):  # the first few succeed even so
        client.put_object(Bucket=BUCKET, Key=f"ready-{number}", Body=b"ready")


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
