"""Runs a command on a cluster's head, and brings back its standard output and the file or folder that it writes.

The head links them among Ray's logs, with an index of their digests, and the dashboard streams them from there. Its job
waits meanwhile, and deletes them when it is stopped. Standard error comes as the job's output, line by line.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path, PurePosixPath
from typing import Any

from launch.jobs.advice import for_remote_user
from launch.jobs.job_client import Job, JobServer
from launch.jobs.offering import INDEX, OUTPUT, PIECE_VARIABLE, READY, RESULT, digest_of
from launch.jobs.pieces import PIECE_BYTES, Piece, download
from launch.jobs.progress import transfer_progress
from launch.stored.result_files import require_replaceable
from zoray.errors import ResourceError, RunError, shorten
from zoray.system.deleting import remove_dead_drafts, temporary_folder
from zoray.system.files import create_file, flush_to_disk

_RAY_LOG = re.compile(r"\[[\d :,-]+ [IWE] \d+ \d+\] [\w.]+:\d+: ")
"""A line of Ray's C++ code that is not fatal. It logs an error even for a sound start of Ray Data's actors."""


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
    if target:
        require_replaceable(target, arguments[-1])
    with ExitStack() as cleanup:
        try:
            beside = _staging_place(target) if target else Path(tempfile.gettempdir())
            staging = cleanup.enter_context(temporary_folder(beside))
            index = _receive(server, arguments, runtime_env, target.name if target else None, staging)
            if target and not index["status"]:
                _move(staging / RESULT / target.name, target)
        except OSError as error:
            what = f"The result cannot be written: {error.strerror}."
            raise RunError(what, where=str(to or tempfile.gettempdir()), advice="name a new place with room") from error
        with (staging / OUTPUT).open(encoding="utf-8", errors="replace") as lines:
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
    remove_dead_drafts(target)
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
    variables = runtime_env.get("env_vars", {}) | {PIECE_VARIABLE: str(PIECE_BYTES)}
    with server.running(words, runtime_env | {"env_vars": variables}, label=arguments[:2]) as job_id:
        for line in server.follow(job_id, seconds=0.2):
            text = line.removesuffix(READY)
            if text and not _RAY_LOG.match(text):
                print(for_remote_user(text, server.address), file=sys.stderr, flush=True)
            if text != line:
                break
        else:
            server.raise_failure(job_id, runtime_env)
        job = server.job(job_id)
        content = server.read_file(job, f"{link}/{INDEX}")
        if content is None:
            advice = "check that the head's log agent runs, as the dashboard's page Logs shows"
            raise ResourceError("Ray's dashboard does not serve the head's reply.", where=server.address, advice=advice)
        try:
            index = dict(json.loads(content))
        except ValueError:
            raise _broken(server, "its index is damaged") from None
        files: Mapping[str, tuple[int, str]] = index["files"]
        total = sum(size for size, _ in files.values())
        with transfer_progress("fetching", total) as advance:
            for name, (_, digest) in files.items():
                if name.startswith("/") or ".." in PurePosixPath(name).parts:
                    raise _broken(server, f"{name!r} is not within its folder")
                pieces = index["pieces"][name]
                _download(server, job, link, [Piece(*fields) for fields in pieces], staging / name, advance)
                if digest_of(staging / name) != digest:
                    raise _broken(server, f"{PurePosixPath(name).name} has another SHA-256 than on the head")
    return index


def _download(
    server: JobServer, job: Job, link: str, pieces: Sequence[Piece], path: Path, advance: Callable[[int], None]
) -> None:
    """Join the pieces of a file at a path. An OSError is one of this machine's disk."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with create_file(path) as file:
        for piece in pieces:
            download(server, job, link, piece, lambda chunk: advance(file.write(chunk)))
        file.flush()
        flush_to_disk(file.fileno())


def _broken(server: JobServer, why: str) -> ResourceError:
    what = f"The head's reply has not arrived whole, and nothing of it is kept: {why}."
    return ResourceError(what, where=server.address, advice="try again")
