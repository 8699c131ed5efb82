"""Fetches a model's weights in the background, while Ray starts or the data are tokenized.

Weights on the hub are downloaded, and those on a disk are read into the page cache. Loading then waits for neither.

The download is a process of its own, because a thread could not be stopped. The hub's client locks each file, so all
processes of a machine fetch it once. A failure is left to `from_pretrained`, which tries again and gives the cause.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent import futures
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from zoray.errors import ModelError
from zoray.model.weights.busy_hub import count_waits_as_progress
from zoray.model.weights.hub_cache import SMALL_FILES, remove_partial_files
from zoray.model.weights.source import WEIGHTS, find, model_file
from zoray.schema.replica_keys import SourceKeys
from zoray.system import pulse
from zoray.system.devices import free_host_bytes
from zoray.system.progress import Ticker, share_line

_WATCH_INTERVAL = 0.5
_FILES_AT_ONCE = 8
_READ_BYTES = 4 << 20


@contextmanager
def downloading(config: SourceKeys, unneeded: Collection[str] | None = None) -> Iterator[Callable[[], None]]:
    """Fetch the weights during the block. Yield the function to call before loading, which waits for a download.

    Args:
        unneeded: For a process that reads only a part of the weights, the names of the files that it does not need.
    """
    source = {}
    with suppress(ModelError):  # loading says why there is no such model
        source = find(config, weights=False)
    if "revision" in source:
        remove_partial_files(config.model)
    files = _local_files(source, unneeded or ()) if source else []
    if files or "revision" not in source or source["local_files_only"]:
        stop = threading.Event()
        threading.Thread(target=_read_ahead, args=(files if unneeded is None else [], stop), daemon=True).start()
        try:
            yield stop.set
        finally:
            stop.set()
        return
    command = [sys.executable, "-P", "-m", __name__, json.dumps(source), *(unneeded or ())]
    nothing = subprocess.DEVNULL
    with subprocess.Popen(command, stdin=nothing, stdout=subprocess.PIPE, stderr=nothing) as process:

        def wait() -> None:
            ticker = Ticker()
            for share in process.stdout or ():
                if share.strip():
                    ticker.say("{}", share_line("downloading the model", float(share)))
                else:
                    ticker.say("waiting for the Hugging Face hub, which is busy")

        try:
            yield wait
        finally:
            own = _open_files(process.pid)
            process.kill()
            process.wait()
            remove_partial_files(config.model, own)


def _open_files(pid: int) -> set[str]:
    with suppress(psutil.Error):  # it has ended
        return {file.path for file in psutil.Process(pid).open_files()}
    return set()


def _local_files(source: Mapping[str, Any], unneeded: Collection[str]) -> list[Path]:
    """Return the files of the weights, in a folder or in the hub's cache. Return none if one of them is missing."""
    cached = {**source, "local_files_only": True}
    with suppress(OSError, ModelError):  # loading says what is wrong with a folder
        first = next((name for name in WEIGHTS if model_file(cached, name)), None)
        files = [model_file(cached, name) for name in _weight_names(cached, first, unneeded)] if first else []
        if all(files):
            return list(filter(None, files))
    return []


def _read_ahead(files: list[Path], stop: threading.Event) -> None:
    """Read files into the page cache until `stop` is set. Beyond half the free memory, they would evict each other."""
    room = free_host_bytes() // 2
    buffer = bytearray(_READ_BYTES)
    with suppress(OSError):
        for path in filter(Path.is_file, files):
            with path.open("rb", buffering=0) as file:
                while room > 0 and not stop.is_set() and (size := file.readinto(buffer)):
                    room -= size


def _weight_names(source: Mapping[str, Any], first: str, unneeded: Collection[str]) -> list[str]:
    """Return the names of the files with weights, given the one of `WEIGHTS` that the model has."""
    index = model_file(source, first) if first.endswith(".json") else None
    with suppress(ValueError, KeyError, TypeError, AttributeError):  # loading says what is wrong with the index
        if index is not None:
            return sorted(set(map(str, json.loads(index.read_bytes())["weight_map"].values())).difference(unneeded))
    return [first]


def _download(source: Mapping[str, Any], unneeded: Collection[str]) -> None:
    """Fetch the weights. Print their share that has arrived, through this process or another, whenever it grows."""
    from huggingface_hub import file_exists, get_hf_file_metadata, hf_hub_url

    count_waits_as_progress()
    threading.Thread(target=_report_waits, daemon=True).start()
    parent = os.getppid()
    model = source["pretrained_model_name_or_path"]
    revision = source["revision"]
    first = next(name for name in WEIGHTS if file_exists(model, name, revision=revision))
    names = _weight_names(source, first, unneeded)
    threads = futures.ThreadPoolExecutor(_FILES_AT_ONCE)
    fetching = {threads.submit(model_file, source, name) for name in (*SMALL_FILES, *names)}
    files = [get_hf_file_metadata(hf_hub_url(model, name, revision=revision)) for name in names]
    settings = model_file(source, "config.json")
    assert settings is not None
    blobs = settings.parents[2] / "blobs"
    total = sum(file.size or 0 for file in files)
    printed = 0.0
    while fetching and os.getppid() == parent:
        fetching = futures.wait(fetching, _WATCH_INTERVAL).not_done
        # With three digits, all lines fit into a pipe that nobody reads.
        share = round(sum(_arrived_bytes(blobs, str(file.etag)) for file in files) / total, 3)
        if share != printed:
            os.write(1, f"{share}\n".encode())  # in one piece, beside the other thread
            printed = share


def _report_waits() -> None:
    """Print empty lines while the hub's client waits to ask again."""
    while True:
        if pulse.is_waiting():
            os.write(1, b"\n")
        time.sleep(_WATCH_INTERVAL)


def _arrived_bytes(blobs: Path, etag: str) -> int:
    """Return the size of a file in the hub's cache, or of its newest partial copy."""
    with suppress(FileNotFoundError, ValueError):  # it has just been renamed, or has not begun
        return max((path.stat() for path in blobs.glob(f"{etag}*")), key=lambda stat: stat.st_mtime).st_size
    return 0


if __name__ == "__main__":
    try:
        _download(json.loads(sys.argv[1]), sys.argv[2:])
    finally:
        os._exit(0)  # without waiting for the client's threads
