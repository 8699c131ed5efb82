"""Tokenizes rows piece by piece: the first in this process, and the others wherever a `Spread` runs them.

One process reads all rows in their order, and cuts the pieces by their size alone. So examples, warnings and errors
depend neither on the number of workers nor on interruptions, and one large file is like many small ones.
"""

from __future__ import annotations

import gc
import hashlib
import multiprocessing
import os
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from itertools import chain
from typing import NamedTuple

from zoray.data.parts.cache import Cache
from zoray.data.parts.drafts import decode_draft, encode_draft
from zoray.data.readers.position import share_read
from zoray.data.source import CONTINUED, Row
from zoray.data.tokens import Example, sized_chunks
from zoray.errors import ResourceError
from zoray.system.cpus import logical_cpus
from zoray.system.devices import free_host_bytes
from zoray.system.files import File
from zoray.system.progress import Ticker, count_line

_CHUNK_ROWS = 1024

_CHUNK_CHARACTERS = 1 << 18
"""Size at which a chunk of long rows ends early. A tokenizer takes about 120 bytes of memory per character."""

_PIECE_CHUNKS = 8
"""Number of chunks in a piece. For the first piece, workers are not worth starting."""

_WORKER_BYTES = 256 << 20
"""Memory that must be free for each worker."""

MAX_WORKERS = 32
"""Most workers that the one process that reads the rows can keep busy."""

Encode = Callable[[Iterator[Row]], Iterable[Example]]

Piece = list[list[Row]]
"""The chunks of rows that a worker gets at a time."""


class Job(NamedTuple):
    """The function from a piece to its draft.

    Attributes:
        encode: Function that gets each chunk. It must keep nothing between calls.
        form: Number of the rows' form in `task.forms`, from which another machine can make the same job.
        signature: Function that returns a hash of the tokenizer and the task, by which that is checked.
    """

    encode: Encode
    form: int = 0
    signature: Callable[[], str] = str

    def __call__(self, piece: Piece) -> bytes:
        return encode_draft(chain.from_iterable(self.encode(iter(chunk)) for chunk in piece))


Spread = Callable[[Job, Iterator[Piece]], Iterator[bytes]]
"""A function that does what `map` does, on several CPUs. It takes only a few pieces ahead of its results."""

_job: Job
"""A worker's job. It is inherited by the fork, and so never pickled."""


def in_processes(job: Job, pieces: Iterator[Piece]) -> Iterator[bytes]:
    """Be the `Spread` whose rows never leave this machine, and which needs no Ray.

    Raises:
        ResourceError: A process was killed. Or whatever the job raises.
    """
    workers = usable_cpus()
    if workers == 1:
        yield from (job(piece) for piece in pieces)
        return
    # Forked, because a new process would take seconds to import and load the tokenizer.
    context = multiprocessing.get_context("fork")
    pool = ProcessPoolExecutor(workers, context, initializer=_start_worker, initargs=(job, os.getpid()))
    pending: deque[Future[bytes]] = deque()
    try:
        for piece in pieces:
            pending.append(pool.submit(_run_job, piece))
            if len(pending) > workers:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    except BrokenProcessPool as error:
        raise ResourceError("A process that tokenizes was killed.", advice="See whether memory ran out.") from error
    finally:
        pool.shutdown(cancel_futures=True)


def encode_all(
    job: Job,
    rows: Iterator[Row],
    name: str,
    spread: Spread = in_processes,
    cache: Cache | None = None,
    files: Sequence[File] = (),
) -> Iterator[Example]:
    """Yield the examples of all rows in their order. Rows are read as needed.

    Args:
        name: Name of the data in progress lines.
        cache: Place of the drafts. Rows that have one are read again, for their warnings, but not tokenized.
        files: All files of the data set, for the share in progress lines.
    """
    reader = _Reader(rows, job.form, files)
    ticker = Ticker()
    row_count = token_count = 0
    for doing, label, examples in _examples_by_piece(job, reader, spread, cache):
        yield from examples
        row_count += label.rows
        token_count += sum([len(example["tokens"]) for example in examples])
        whole_rows = f"{row_count:,} rows and " if row_count else ""  # none within one long document
        ticker.say("{}", count_line(f"{doing} {name}", f"{whole_rows}{token_count:,} tokens", label.share))
    if reader.error is not None:
        raise reader.error


class _Label(NamedTuple):
    """The name of a piece's draft, the number of rows that end in the piece, and the share of the data up to it."""

    draft: str
    rows: int
    share: float | None


class _Reader:
    """Reads rows into pieces.

    Attributes:
        labels: The labels of the pieces that were read, and whose examples are still to come.
        error: What has ended the rows. It must wait for the errors of earlier chunks, however far reading is ahead.
    """

    def __init__(self, rows: Iterator[Row], form: int, files: Sequence[File]) -> None:
        self.labels: deque[_Label] = deque()
        self.error: Exception | None = None
        self._rows = rows
        self._form = form
        self._files = files

    def pieces(self) -> Iterator[Piece]:
        for number, piece in enumerate(sized_chunks(self._chunks(), lambda _: 1, _PIECE_CHUNKS)):
            extent = ascii((self._form, [(len(chunk), chunk[-1][1].rpartition("/")[2]) for chunk in piece]))
            rows = sum([not cells.get(CONTINUED) for chunk in piece for cells, _ in chunk])
            draft = f"{number}-{hashlib.sha256(extent.encode()).hexdigest()[:16]}"
            self.labels.append(_Label(draft, rows, share_read(self._files)))
            yield piece

    def _chunks(self) -> Iterator[list[Row]]:
        try:
            yield from row_chunks(self._rows)
        except Exception as error:
            self.error = error


def _examples_by_piece(
    job: Job, reader: _Reader, spread: Spread, cache: Cache | None
) -> Iterator[tuple[str, _Label, list[Example]]]:
    """Yield for each piece what was done with it, its label and its examples."""
    pieces = reader.pieces()
    first = next(pieces, None)
    if first is None:
        return
    examples = [example for chunk in first for example in job.encode(iter(chunk))]
    del first
    # No key covers all that a user's code may import. If its first examples have changed, the drafts are stale.
    sample = encode_draft(examples)[:8].hex() if cache else ""
    yield "tokenizing", reader.labels.popleft(), examples
    del examples
    for piece in pieces:
        drafted = cache.read_draft(f"{reader.labels[0].draft}-{sample}") if cache else None
        if drafted is not None:
            yield "reading what is tokenized of", reader.labels.popleft(), drafted
            continue
        is_last = len(piece) < _PIECE_CHUNKS  # this process would only wait for a worker to start and run it
        for draft in [job(piece)] if is_last else spread(job, chain([piece], pieces)):
            label = reader.labels.popleft()
            if cache:
                cache.write_draft(f"{label.draft}-{sample}", draft)
            yield "tokenizing", label, decode_draft(draft)


def row_chunks(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Yield the rows in lists that are small enough for one call of a tokenizer."""
    return sized_chunks(rows, _characters, _CHUNK_CHARACTERS, _CHUNK_ROWS)


def _characters(row: Row) -> int:
    count = 0
    for cell in row[0].values():
        count += len(cell if isinstance(cell, str) else repr(cell))
    return count


def usable_cpus() -> int:
    """Return the CPUs of this process, as far as the memory and the limits of its container allow a worker on each."""
    return max(1, min(logical_cpus(), free_host_bytes() // _WORKER_BYTES, MAX_WORKERS))


def _start_worker(job: Job, parent: int) -> None:
    global _job
    _job = job
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the parent's threads do not exist here
    gc.freeze()  # a collection would copy the parent's memory
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    threading.Thread(target=_exit_with_parent, args=[parent], daemon=True).start()


def _exit_with_parent(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(0.5)
    os._exit(1)


def _run_job(piece: Piece) -> bytes:
    return _job(piece)
