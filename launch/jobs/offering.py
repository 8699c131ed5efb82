"""The head's half of `replies`: runs a command, and links its output and its result among Ray's logs."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil
from filelock import FileLock

from actors.coordinator.supervision.kubernetes_job import JOB_VARIABLE
from launch.jobs.pieces import split
from launch.terminal.console import size
from zoray.errors import ResourceError
from zoray.system.deleting import Proof, remove_file, remove_tree, start_of
from zoray.system.devices import free_host_bytes
from zoray.system.files import cache_root

READY = "zoray: the reply is ready"
INDEX = "index.json"
OUTPUT = "output.txt"
RESULT = "result"

PIECE_VARIABLE = "ZORAY_PIECE_BYTES"
"""Variable with the size of the pieces in which a client wants a reply's files."""

_LEAST_WAIT = 600.0
_SLOWEST_LINK = 100_000
"""Seconds, and bytes per second. They limit how long the head keeps a reply for a machine that may be gone."""

_LEAST_FREE_BYTES = 256 << 20
"""Memory that a command leaves to the head. Kubernetes kills a whole container that exceeds its limit."""

_LOCK = "lock"
_MARK = "mark"
_MARK_TEXT = b"the reply of a job of Zoray\n"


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
        remove_abandoned_replies()
        with (
            tempfile.TemporaryDirectory(prefix="reply-", dir=cache_root().absolute()) as temporary,
            FileLock(Path(temporary, _LOCK)),
        ):
            folder = Path(temporary)
            (folder / _MARK).write_bytes(_MARK_TEXT)  # only now, when others see that it is in use
            (folder / RESULT).mkdir()
            path = result and str(folder / RESULT / result)
            command = [sys.executable, "-P", "-m", "zoray", *arguments, *([path] if path else [])]
            status = run_within_memory(command, folder / OUTPUT)
            total = write_index(folder, status, path, int(os.environ[PIECE_VARIABLE]))
            link.symlink_to(folder)
            print(READY, flush=True)
            time.sleep(_LEAST_WAIT + total / _SLOWEST_LINK)
    except OSError as error:
        advice = "set ZORAY_CACHE there to a folder with room"
        raise ResourceError(f"The head cannot store the reply: {error}.", advice=advice) from error
    finally:
        remove_file(link, Proof.made(link))


def run_within_memory(command: Sequence[str], output: Path) -> int:
    """Run a command and return its exit status. End it with a `ResourceError` before the memory runs out."""
    with output.open("wb") as file, subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file) as process:
        try:
            while (free := free_host_bytes()) >= _LEAST_FREE_BYTES:
                with suppress(subprocess.TimeoutExpired):
                    return process.wait(0.05)
        finally:
            process.kill()
    what = f"The command was ended to protect the head's runs: only {size(max(free, 0))} of its memory were left."
    advice = "fetch the run with `zoray copy`, and use it on a larger machine"
    if JOB_VARIABLE in os.environ:
        advice = f"export with --kubernetes in place of --address, which takes a pod of its own; or {advice}"
    raise ResourceError(what, advice=advice)


def write_index(folder: Path, status: int, path: str | None, piece_bytes: int) -> int:
    """Describe the files of a reply, split them into pieces, and return their total size."""
    results = [] if status else filter(Path.is_file, sorted((folder / RESULT).rglob("*")))
    sent = [folder / OUTPUT, *results]
    files = {str(file.relative_to(folder)): (file.stat().st_size, digest_of(file)) for file in sent}
    pieces = {name: split(folder / name, folder, str(number), piece_bytes) for number, name in enumerate(files)}
    index = {"status": status, "path": path, "files": files, "pieces": pieces}
    (folder / INDEX).write_text(json.dumps(index))
    return sum(length for length, _ in files.values())


def digest_of(path: Path) -> str:
    """Return the SHA-256 (hex) of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def remove_abandoned_replies() -> None:
    """Delete the replies of jobs that were killed, as they are with their head."""
    for folder in cache_root().glob("reply-*"):
        with suppress(OSError):  # its job has the lock, or has just deleted it
            if proof := Proof.by_content(folder, start_of(folder / _MARK), _MARK_TEXT.__eq__):
                with FileLock(folder / _LOCK, timeout=0):
                    remove_tree(folder, proof)
