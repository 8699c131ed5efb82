"""Keeps a step of a run within reach while a command works on it, although the run goes on and compacts its ledger."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from launch.results.stored import require_step
from zoray.errors import LedgerError, ResourceError, reason
from zoray.ledger.floor import Floor, first_kept
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.run.only_copy import SnapshotError, is_whole, secure
from zoray.run.retention import MANIFEST, snapshot_place, snapshot_steps
from zoray.run.snapshot import Agreed, require_reach
from zoray.schema import RunConfig
from zoray.system.files import cache_root, is_uri, list_names, scratch_folder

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

    A run in progress may delete that snapshot. Then the copy has its own, made of links where the disk allows that.

    Raises:
        RunError: The step is out of reach.
        LedgerError: Neither a snapshot nor the commits lead to it.
        OSError: A store fails.
    """
    require_reach(ledger, step)
    own = str(to / "floor") if folder.store.in_progress() else None
    floor, place = _nearest_floor(folder.snapshots_of(config), folder.agreed_digests(ledger), ledger, step, own)
    to.mkdir(exist_ok=True)
    copy = ledger.excerpt(to, floor, max(step, floor.step if floor else 0))
    copy.floor_folder = own or place
    return copy


def _nearest_floor(
    snapshots: str, agreed: Agreed, ledger: Ledger, step: int, copies: str | None
) -> tuple[Floor | None, str]:
    """Return the floor of a ledger that begins with the newest whole snapshot up to a step, and that one's folder.

    Args:
        copies: Folder into which to copy the snapshot.
    """

    def take(place: str, start: int, digest: str) -> bool:
        with suppress(SnapshotError, FileNotFoundError):  # damaged, or deleted meanwhile
            if copies:
                return bool(secure(copies, place, start, digest, lambda: None))
            if is_uri(place):  # only those who load it download it
                return MANIFEST in list_names(snapshot_place(place, start, digest))
            return is_whole(place, start, digest)
        return False

    for start in reversed(snapshot_steps(snapshots)):
        if start in agreed and ledger.floor_step < start <= step:
            digest, head = agreed[start]
            if take(snapshots, start, digest):
                return Floor(start, head, ledger.hash_before(first_kept(start)), {start: digest}), snapshots
    if ledger.floor is None or not step:
        return ledger.floor, snapshots
    start = min(step, ledger.floor.step)
    for place in (ledger.floor_folder, snapshots):
        if take(place, start, ledger.floor.digests[start]):
            return ledger.floor, place
    what = f"The snapshot of step {start}, which stands in for dropped commits, is missing or damaged."
    raise SnapshotError(what, where=ledger.floor_folder, advice="`zoray verify` says what is left of it")
