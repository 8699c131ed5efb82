"""Tokenizes rows chunk by chunk: the first chunks in this process, and those of a large file on all CPUs."""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import signal
import threading
import time
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from itertools import chain, islice

from zoray._core.data.source import CONTINUED, Row
from zoray._core.data.tokens import Example, sized_chunks
from zoray._core.system.cpus import logical_cpus
from zoray._core.system.devices import free_host_bytes
from zoray.errors import ResourceError

progress = logging.getLogger("zoray.progress")
"""Logger that gets a line every few seconds while a large file is tokenized."""
progress.setLevel(logging.INFO)

_PROGRESS_SECONDS = 5.0

_CHUNK_ROWS = 1024

_CHUNK_CHARACTERS = 1 << 18
"""Size at which a chunk of long rows ends early. A tokenizer takes about 120 bytes of memory per character."""

_SERIAL_CHUNKS = 8
"""Number of chunks up to which processes are not worth starting."""

_WORKER_BYTES = 256 << 20
"""Memory that must be free for each worker."""

_MAX_WORKERS = 32
"""Most workers that the one process that reads the rows can keep busy."""

Encode = Callable[[Iterator[Row]], Iterable[Example]]

_encode: Encode
"""A worker's function. It is inherited by the fork, and so never pickled."""


def encode_all(encode: Encode, rows: Iterator[Row], name: str) -> Iterator[Example]:
    """Yield the examples of all rows in their order, whatever the number of CPUs. Rows are read as needed.

    Args:
        encode: Function that gets each chunk, perhaps in a forked process. It must keep nothing between calls.
        name: Name of the data in progress lines.

    Raises:
        ResourceError: A process was killed. Or whatever `encode` and `rows` raise.
    """
    remaining = row_chunks(rows)
    workers = usable_cpus()
    first = islice(remaining, _SERIAL_CHUNKS if workers > 1 else None)
    serial = ((chunk, encode(iter(chunk))) for chunk in first)
    row_count = token_count = 0
    last_logged = time.monotonic()
    for chunk, examples in chain(serial, _in_processes(encode, remaining, workers)):
        for example in examples:
            token_count += len(example["tokens"])
            yield example
        row_count += sum(not cells.get(CONTINUED) for cells, _ in chunk)
        if time.monotonic() - last_logged >= _PROGRESS_SECONDS:
            counts = f"{token_count:,} tokens"
            if row_count:  # 0 within one long document
                counts = f"{row_count:,} rows and {counts}"
            progress.info("tokenizing %s: %s so far, on %d CPUs", name, counts, workers)
            last_logged = time.monotonic()


def row_chunks(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Yield the rows in lists that are small enough for one call of a tokenizer."""
    return sized_chunks(rows, _characters, _CHUNK_CHARACTERS, _CHUNK_ROWS)


def _characters(row: Row) -> int:
    return sum(len(cell if isinstance(cell, str) else repr(cell)) for cell in row[0].values())


def usable_cpus() -> int:
    """Return the CPUs of this process, as far as the memory and the limits of its container allow a worker on each."""
    return max(1, min(logical_cpus(), free_host_bytes() // _WORKER_BYTES, _MAX_WORKERS))


def _in_processes(
    encode: Encode, chunks: Iterator[list[Row]], workers: int
) -> Iterator[tuple[list[Row], list[Example]]]:
    """Yield each chunk with its examples. Only two chunks for each worker exist at a time."""
    first = next(chunks, None)
    if first is None:
        return
    # Forked, because a new process would take seconds to import and load the tokenizer.
    context = multiprocessing.get_context("fork")
    pool = ProcessPoolExecutor(workers, context, initializer=_start_worker, initargs=(encode, os.getpid()))
    pending: deque[tuple[list[Row], Future[list[Example]]]] = deque()
    try:
        for chunk in chain([first], chunks):
            pending.append((chunk, pool.submit(_encode_chunk, chunk)))
            if len(pending) >= 2 * workers:
                oldest, future = pending.popleft()
                yield oldest, future.result()
        for chunk, future in pending:
            yield chunk, future.result()
    except BrokenProcessPool as error:
        raise ResourceError("A process that tokenizes was killed.", advice="See whether memory ran out.") from error
    finally:
        pool.shutdown(cancel_futures=True)


def _start_worker(encode: Encode, parent: int) -> None:
    global _encode
    _encode = encode
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the parent's threads do not exist here
    gc.freeze()  # a collection would copy the parent's memory
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    threading.Thread(target=_exit_with_parent, args=[parent], daemon=True).start()


def _exit_with_parent(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(0.5)
    os._exit(1)


def _encode_chunk(chunk: list[Row]) -> list[Example]:
    """Encode a chunk in a worker. Long columns go back as arrays, which the parent copies in one piece."""
    return [
        {name: array("i", values) if len(values) > 16 else values for name, values in example.items()}
        for example in _encode(iter(chunk))
    ]
