"""Runs a command on a cluster's head, and brings back its standard output and the file or folder that it writes.

The head links them among Ray's logs, with an index of their digests, and the dashboard streams them from there. Its job
waits meanwhile, and deletes them when it is stopped. Standard error comes as the job's output, line by line.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path, PurePosixPath
from typing import Any

import psutil

from launch._internal.jobs.job_client import Job, JobServer
from launch._internal.jobs.progress import transfer_progress
from launch._internal.jobs.remote import for_remote_user
from zoray._core.system.files import cache_root, flush_to_disk
from zoray.errors import ResourceError, RunError, reason, shorten

_READY = "zoray: the reply is ready"
_INDEX = "index.json"
_OUTPUT = "output.txt"
_RESULT = "result"
_CHUNK = 1 << 20

_LEAST_WAIT = 600.0
_SLOWEST_LINK = 100_000
"""Seconds, and bytes per second. They limit how long the head keeps a reply for a machine that may be gone."""


def offer(link_name: str, arguments: Sequence[str], result: str | None) -> None:
    """Run `zoray ARGUMENTS` in a job on the head, and offer its reply until the job is stopped.

    Args:
        link_name: Name of the reply's folder among Ray's logs.
        result: Name of the file or folder that the command writes. Its path becomes the last argument.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    # Ray sends a job's output to a file among its logs. Asking Ray for that folder would take seconds.
    link = Path(next(file.path for file in psutil.Process().open_files() if file.fd == 1)).with_name(link_name)
    try:
        cache_root().mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="reply-", dir=cache_root().absolute()) as temporary:
            folder = Path(temporary)
            (folder / _RESULT).mkdir()
            path = result and str(folder / _RESULT / result)
            command = [sys.executable, "-P", "-m", "zoray", *arguments, *([path] if path else [])]
            with (folder / _OUTPUT).open("wb") as output:
                status = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, check=False).returncode
            sent = [folder / _OUTPUT] if status else filter(Path.is_file, sorted(folder.rglob("*")))
            files = {str(file.relative_to(folder)): (file.stat().st_size, _digest(file)) for file in sent}
            (folder / _INDEX).write_text(json.dumps({"status": status, "path": path, "files": files}))
            link.symlink_to(folder)
            print(_READY, flush=True)
            time.sleep(_LEAST_WAIT + sum(size for size, _ in files.values()) / _SLOWEST_LINK)
    except OSError as error:
        advice = "set ZORAY_CACHE there to a folder with room"
        raise ResourceError(f"The head cannot store the reply: {error}.", advice=advice) from error
    finally:
        link.unlink(missing_ok=True)


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def fetch(server: JobServer, arguments: Sequence[str], runtime_env: dict[str, Any], to: Path | None = None) -> None:
    """Run `zoray ARGUMENTS` on the head, and print what it prints.

    Args:
        to: Where to put the file or folder that the command writes, whole or not at all. The last of the arguments
            must be the option that names it.

    Raises:
        SystemExit: The command has failed. This has its exit status.
        ZorayError: The reply has not arrived as it was sent, or cannot be written.
    """
    target = to and Path(os.path.realpath(to.expanduser()))
    with ExitStack() as cleanup:
        try:
            beside = target and _staging_place(target)
            staging = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix=".incoming-", dir=beside)))
            index = _receive(server, arguments, runtime_env, target.name if target else None, staging)
            if target and not index["status"]:
                _move(staging / _RESULT / target.name, target)
        except OSError as error:
            what = f"The result cannot be written: {error.strerror}."
            raise RunError(what, where=str(to or tempfile.gettempdir()), advice="name a new place with room") from error
        with (staging / _OUTPUT).open(encoding="utf-8", errors="replace") as lines:
            for line in lines:
                print(line.replace(index["path"], str(to)) if to else line, end="")
    if index["status"] < 0:
        what = f"`zoray {arguments[0]}` was killed on the head by signal {-index['status']}."
        raise ResourceError(what, advice="the head may lack memory: fetch the run with `zoray copy`, and use it here")
    if index["status"]:
        raise SystemExit(index["status"])


def _staging_place(target: Path) -> Path:
    """Return a folder on the file system of a result. Refuse a folder that has files, before the head works for it."""
    if not target.is_dir():
        target.parent.mkdir(parents=True, exist_ok=True)
        return target.parent
    if names := sorted(os.listdir(target)):
        raise RunError(f"The folder is not empty: {shorten(names)}.", where=str(target), advice="name another one")
    return target


def _move(result: Path, target: Path) -> None:
    if not target.is_dir():
        result.replace(target)
        return
    # An empty folder may be a mount, or the working directory. Nothing loads before its configuration is there.
    for path in sorted(result.iterdir(), key=lambda path: "config" in path.name):
        path.replace(target / path.name)


def _receive(
    server: JobServer, arguments: Sequence[str], runtime_env: dict[str, Any], result: str | None, staging: Path
) -> dict[str, Any]:
    """Have the head `offer` a reply, put its files into a folder, and return its index."""
    link = f"zoray-reply-{secrets.token_hex(16)}"
    words = ["job", "offer", link, *([f"--result={result}"] if result else []), "--", *arguments]
    with server.running(words, runtime_env, label=arguments[:2]) as job_id:
        for line in server.follow(job_id, seconds=0.2):
            if text := line.removesuffix(_READY):
                print(for_remote_user(text, server.address), file=sys.stderr, flush=True)
            if text != line:
                break
        else:
            server.raise_failure(job_id, runtime_env)
        job = server.job(job_id)
        _download(server, job, f"{link}/{_INDEX}", staging / _INDEX, lambda _: None)
        try:
            index = dict(json.loads((staging / _INDEX).read_bytes()))
        except ValueError:
            raise _broken(server, "its index is damaged") from None
        files: Mapping[str, tuple[int, str]] = index["files"]
        total = sum(size for size, _ in files.values())
        with transfer_progress("fetching", total) as advance:
            for name, (_, digest) in files.items():
                if name.startswith("/") or ".." in PurePosixPath(name).parts:
                    raise _broken(server, f"{name!r} is not within its folder")
                if _download(server, job, f"{link}/{name}", staging / name, advance) != digest:
                    raise _broken(server, f"{PurePosixPath(name).name} has another SHA-256 than on the head")
    return index


def _download(server: JobServer, job: Job, name: str, path: Path, advance: Callable[[int], None]) -> str:
    """Copy a file from among Ray's logs, and return its SHA-256. An OSError is one of this machine's disk."""

    def chunks() -> Iterator[bytes]:
        try:
            with server.open_file(job, name, timeout=120) as stream:
                while chunk := stream.read(_CHUNK):
                    yield chunk
        except (OSError, HTTPException) as error:
            raise _broken(server, reason(error)) from None

    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        for chunk in chunks():
            advance(file.write(chunk))
        file.flush()
        flush_to_disk(file.fileno())
    return _digest(path)


def _broken(server: JobServer, why: str) -> ResourceError:
    what = f"The head's reply has not arrived whole, and nothing of it is kept: {why}."
    advice = "try again. With token authentication, the cluster needs Ray 2.53 or later"
    return ResourceError(what, where=server.address, advice=advice)
