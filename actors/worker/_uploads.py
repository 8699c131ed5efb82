"""Stores a replica's snapshots beside its passes, so that a slow or frozen folder or bucket costs only snapshots."""

from __future__ import annotations

import logging
import threading
import time
from concurrent.futures import Future, wait

from zoray._core import files as stores
from zoray._core import snapshot
from zoray._core.replica import Replica

_log = logging.getLogger(snapshot.__name__)  # warnings of `zoray` reach the run's log

_BETWEEN_SNAPSHOTS = 2.0
"""Seconds from its start that an upload has before the next snapshot is left out for it."""

_FLUSH = 5.0
"""Seconds for which a replica waits until a folder has flushed a snapshot. A stop would cut it off."""

_AT_END = 10.0
"""Seconds from its start that an upload has when the run is complete."""

_SLOWEST_RATE = 5e6
"""Bytes a second. The snapshot of the last step also has the time that it takes at this rate."""


class Uploads:
    """Has at most one upload of a process under way. The arguments are those of `zoray._core.snapshot.save`."""

    def __init__(self, folder: str, replica: Replica, keep: int) -> None:
        self._folder = folder
        self._replica = replica
        self._keep = keep
        self._upload: _Upload | None = None

    def save(self, is_last: bool) -> int:
        """Write the weights to temporary files, begin to move or upload them, and return their digest.

        Args:
            is_last: Whether the run ends with this snapshot, and so waits a while for it.

        Raises:
            OSError: The temporary files cannot be written.
        """
        replica = self._replica
        digest = replica.digest()
        timeout = self._final_timeout() if is_last else _BETWEEN_SNAPSHOTS
        if replica.memory.total(int(not self._ends_within(timeout))):
            _log.warning("snapshots are left out while an earlier one is still on its way to %s", self._folder)
            return digest
        replica.memory.together(self._begin)
        if is_last:
            self.finish(timeout)
        elif not stores.is_uri(self._folder):
            self._ends_within(_FLUSH)
        return digest

    def finish(self, timeout: float = _AT_END) -> None:
        """Wait a while for an upload that the end of the run would cut off."""
        if not self._ends_within(timeout):
            _log.warning("the last snapshot has not reached %s, and is given up: the ledger is complete", self._folder)

    def _begin(self) -> None:
        self._upload = _Upload(self._folder, self._replica, self._keep)
        self._upload.stage()

    def _final_timeout(self) -> float:
        tensors = [*(shard.values for shard in self._replica.memory.shards()), *self._replica.moments.values()]
        return _AT_END + sum(tensor.nbytes for tensor in tensors) / _SLOWEST_RATE

    def _ends_within(self, seconds: float) -> bool:
        return self._upload is None or self._upload.ends_within(seconds)


class _Upload:
    """One part of a snapshot on its way. A thread makes all calls to the folder: nothing interrupts one that hangs."""

    def __init__(self, folder: str, replica: Replica, keep: int) -> None:
        self._folder = folder
        self._step = replica.step
        self._parts = replica.memory.size
        self._keep = keep
        self._staged: Future[None] = Future()
        self._progressed = time.monotonic()
        self._is_given_up = False
        self._thread = threading.Thread(target=self._run, args=(snapshot._Part(replica),), daemon=True)

    def stage(self) -> None:
        """Begin, and return once the weights may change: they are written, or the snapshot is given up."""
        self._progressed = time.monotonic()
        self._thread.start()
        while not self._staged.done():
            now = time.monotonic()  # first, or progress that is made in between would count as a stall
            left = self._progressed + snapshot._STALL_SECONDS - now
            if left <= 0:
                self._is_given_up = True
                text = "the snapshot of step %d is left out: writing it for %s has hung for %g s"
                _log.warning(text, self._step, self._folder, snapshot._STALL_SECONDS)
                return
            wait([self._staged], left)
        self._staged.result()

    def ends_within(self, seconds: float) -> bool:
        """Wait until so many seconds have passed since it was staged. Return whether it has ended."""
        if not self._is_given_up:
            self._thread.join(max(0.0, self._progressed + seconds - time.monotonic()))
        return not self._thread.is_alive()

    def _note_progress(self) -> None:
        if self._is_given_up:
            raise TimeoutError("the weights have changed meanwhile")
        self._progressed = time.monotonic()

    def _run(self, part: snapshot._Part) -> None:
        """Store this process's part. Whichever shard then finds all parts completes the snapshot."""
        try:
            staged = part.stage(self._folder, self._note_progress)
        except Exception as error:
            self._staged.set_exception(error)
            return
        self._staged.set_result(None)
        try:
            staged.close()
            names = stores.list_names(f"{self._folder}/step-{self._step}")
            if all(snapshot._part_name(rank, self._parts) in names for rank in range(self._parts)):
                snapshot._remove_incomplete(self._folder, self._step)
                snapshot._finish(self._folder, self._step, self._parts, self._keep)
        except OSError as error:
            _log.warning("the snapshot of step %d is left out: %s", self._step, error)
