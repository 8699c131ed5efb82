"""A real Kubernetes API server for the tests, from conda-forge. It checks and stores objects, and runs no pods."""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

VERSION = "1.34"
TIMEOUT = 120


@dataclass(frozen=True)
class Kubectl:
    """`kubectl`, connected to the tests' server."""

    command: list[str]

    def attempt(self, *words: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command that may fail."""
        return subprocess.run([*self.command, *words], input=stdin, capture_output=True, text=True, timeout=TIMEOUT)

    def __call__(self, *words: str | Path, stdin: str = "") -> str:
        """The output of a command that must succeed without a warning."""
        done = self.attempt("--warnings-as-errors", *words, stdin=stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def retry(self, *words: str) -> None:
        """Run a command until it succeeds."""
        deadline = time.monotonic() + TIMEOUT
        while (done := self.attempt(*words)).returncode:
            assert time.monotonic() < deadline, done.stderr
            time.sleep(0.2)


def install() -> Path:
    """The folder with the programs, installed into a cache once; skips the test if installation fails."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "zoray-tests", f"kubernetes-{VERSION}")
    if not (cache / "complete").exists():
        if shutil.which("micromamba") is None:
            pytest.skip("there is no micromamba to install Kubernetes from conda-forge")
        command = ["micromamba", "create", "--yes", f"--prefix={cache}", "--override-channels", "--channel=conda-forge"]
        packages = [f"kubernetes-server={VERSION}", f"kubernetes-client={VERSION}", "etcd", "openssl"]
        done = subprocess.run([*command, *packages], capture_output=True, text=True)
        if done.returncode:
            pytest.skip(f"Kubernetes cannot be installed from conda-forge: {done.stderr[-300:]}")
        (cache / "complete").touch()
    return cache / "bin"


@contextmanager
def api_server(folder: Path) -> Iterator[Kubectl]:
    """Run the API server and its database, etcd, with their files in `folder`."""
    programs = install()
    token = secrets.token_hex()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (folder / "tokens").write_text(f"{token},admin,1,system:masters\n")
    subprocess.run([programs / "openssl", "genrsa", "-out", folder / "key"], check=True)
    database = "unix://etcd:0"  # a socket file in `folder`; etcd wants its name to look like an address
    options = {
        "etcd": [
            f"--listen-client-urls={database}",
            f"--advertise-client-urls={database}",
            "--listen-peer-urls=unix://peer:0",
        ],
        "kube-apiserver": [
            f"--etcd-servers={database}",
            f"--secure-port={port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--cert-dir=.",
            "--token-auth-file=tokens",
            "--service-account-key-file=key",
            "--service-account-signing-key-file=key",
            "--service-account-issuer=tests",
            "--disable-admission-plugins=ServiceAccount",  # no controller is there to make the accounts
        ],
    }
    kubectl = Kubectl(
        [
            str(programs / "kubectl"),
            f"--kubeconfig={os.devnull}",
            f"--cache-dir={folder / 'cache'}",
            f"--server=https://127.0.0.1:{port}",
            f"--certificate-authority={folder / 'apiserver.crt'}",
            f"--token={token}",
        ]
    )
    with ExitStack() as stack:
        for name, words in options.items():
            server = stack.enter_context(subprocess.Popen([programs / name, *words], cwd=folder))
            stack.callback(server.kill)
        kubectl.retry("get", "--raw=/readyz")
        yield kubectl
