"""Keeps a step of a run within reach while a command works on it, although the run goes on and compacts its ledger."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from launch._internal.results.stored import require_step
from zoray._core.ledger.floor import Floor, first_kept
from zoray._core.ledger.log import Ledger
from zoray._core.run.folder import RunFolder
from zoray._core.run.only_copy import SnapshotError, secure
from zoray._core.run.retention import snapshot_steps
from zoray._core.run.snapshot import require_reach
from zoray._core.schema import RunConfig
from zoray._core.system.files import cache_root, scratch_folder
from zoray.errors import LedgerError, ResourceError, reason

_ATTEMPTS = 100
"""Times that a run may compact its ledger between the choice of a step and the link to its snapshot."""


@contextmanager
def held_step(
    folder: RunFolder, config: RunConfig, ledger: Ledger, choose: Callable[[Ledger], int | None]
) -> Iterator[tuple[Ledger, int]]:
    """Yield a ledger and a step, which can be restored from it until the block ends, as can step 0.

    Args:
        ledger: The run's ledger. It is closed at the end.
        choose: Function from the run's ledger to a step. None is its last one.

    Raises:
        RunError: The run has no such step.
    """
    may_lose = config.compact and folder.store.in_progress()
    try:
        for attempt in count(1):
            step = choose(ledger)
            require_step(ledger, step)
            step = ledger.next_step if step is None else step
            if not may_lose:
                yield ledger, step
                return
            with ExitStack() as stack:
                try:
                    copy = copy_step(folder, config, ledger, step, stack.enter_context(scratch_folder()))
                except (LedgerError, OSError) as error:
                    newer = folder.open_ledger(quick=True)
                    if newer.floor == ledger.floor or attempt == _ATTEMPTS:
                        if isinstance(error, LedgerError):
                            raise
                        raise no_copy(error) from error
                    ledger.close()
                    ledger = newer
                    continue
                with copy:
                    yield copy, step
                return
    finally:
        ledger.close()


def no_copy(error: OSError) -> ResourceError:
    """Return the error for a temporary copy that has failed."""
    advice = "check the run's storage, or set ZORAY_CACHE to a folder with room"
    return ResourceError(f"The step cannot be copied: {reason(error)}.", where=str(cache_root()), advice=advice)


def copy_step(folder: RunFolder, config: RunConfig, ledger: Ledger, step: int, to: Path) -> Ledger:
    """Make a ledger in a new folder that has only what a step needs: the nearest snapshot, and the commits after it.

    The snapshot's files are links where the disk allows that.

    Raises:
        RunError: The step is out of reach.
        LedgerError: Neither a snapshot nor the commits lead to it.
        OSError: A store fails.
    """
    require_reach(ledger, step)
    floor = _secured_floor(folder.snapshots_of(config), folder.agreed_digests(ledger), ledger, step, f"{to}/floor")
    to.mkdir(exist_ok=True)
    return ledger.excerpt(to, floor, max(step, floor.step if floor else 0))


def _secured_floor(
    snapshots: str, agreed: dict[int, tuple[str, bytes]], ledger: Ledger, step: int, to: str
) -> Floor | None:
    """Copy the newest whole snapshot up to a step, and return the floor of a ledger that begins with it."""
    for start in reversed(snapshot_steps(snapshots)):
        if start in agreed and ledger.floor_step < start <= step:
            digest, head = agreed[start]
            with suppress(SnapshotError, FileNotFoundError):  # damaged, or pruned meanwhile
                secure(to, snapshots, start, digest, lambda: None)
                return Floor(start, head, ledger.hash_before(first_kept(start)), {start: digest})
    if ledger.floor and step:
        start = min(step, ledger.floor.step)
        try:
            secure(to, ledger.floor_folder, start, ledger.floor.digests[start], lambda: None)
        except SnapshotError:
            secure(to, snapshots, start, ledger.floor.digests[start], lambda: None)
    return ledger.floor
