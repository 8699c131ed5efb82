"""Snapshots: the trained weights and the optimizer's moments at a step. They shorten a replay of the ledger.

A snapshot is a folder `step-N`. Its file `snapshot.json` is written last: without that file it does not exist. It is
used only if its weights have the digest that the replicas agreed on at its step. `Uploads` writes it beside a replica's
passes, so that a slow or frozen folder or bucket costs only snapshots. `keeping` says which ones stay.
"""

from __future__ import annotations

import errno
import json
import logging
import mmap
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import load_file
from safetensors.torch import save as serialize

from zoray.errors import ResourceError, RunError
from zoray.ledger.log import Ledger
from zoray.model.replica import Replica
from zoray.run.identity import check_base
from zoray.run.only_copy import SnapshotError, stored_digests
from zoray.run.retention import (
    MANIFEST,
    MOMENTS,
    SLOWEST_RATE,
    has_room,
    part_name,
    part_names,
    prune_unclaimed,
    remove_incomplete,
    snapshot_place,
    snapshot_steps,
)
from zoray.spsa.directions import ParamSpec
from zoray.spsa.update.digest import tensor_digest
from zoray.spsa.update.reference import Shard
from zoray.system import files as stores
from zoray.system import presence, pulse
from zoray.system.devices import trim_heap

_log = logging.getLogger(__name__)

_CHUNK_BYTES = 4 << 20

_THREAD_BYTES = 10 << 20
"""Memory that a new thread maps: its stack, and Python's frames."""

_STALL_SECONDS = 20.0
"""Seconds without progress after which a folder counts as hanging, as a mount does whose server is gone."""

_BETWEEN_SNAPSHOTS = 2.0
"""Seconds from its start that an upload has before the next snapshot is left out for it."""

_AT_END = 10.0
"""Seconds from its start that an upload has when the run is complete."""

Agreed = Mapping[int, tuple[str, bytes]]
"""By step, the digest (hex) that replicas agreed on, and the hash of the last commit before it."""


class _Part:
    """What one process writes of a snapshot. Weights on the CPU are not copied: they must stay until it is staged."""

    def __init__(self, replica: Replica) -> None:
        memory = replica.memory
        shards = replica.shards()
        if memory.runs_jointly:
            shards = [_own_slice(shard, memory.rank, memory.size) for shard in shards]
        weights = {shard.spec.name: shard.values.cpu() for shard in shards}
        starts = {shard.spec.name: shard.start for shard in shards}
        self.step = replica.step
        self._name = part_name(memory.rank, memory.size)
        self._snapshot_bytes = memory.size * sum(tensor.nbytes for tensor in weights.values())
        self._snapshot_bytes += sum(tensor.nbytes for tensor in replica.moments.values())
        self._files = {self._name: _safetensors(weights, {"starts": json.dumps(starts)})}
        if memory.rank == 0 and replica.moments:
            moments = {name: tensor.cpu() for name, tensor in replica.moments.items()}
            self._files[MOMENTS] = _safetensors(moments, {})

    def stage(self, folder: str, on_progress: Callable[[], None] = lambda: None) -> ExitStack:
        """Write the part into temporary files, once. Closing the result flushes them, and moves or uploads them."""
        if not has_room(folder, self._snapshot_bytes):
            remove_incomplete(folder, self.step)
            if not has_room(folder, self._snapshot_bytes):
                raise OSError(errno.ENOSPC, "a snapshot would fill the disk", folder)
        on_progress()
        with ExitStack() as stack:
            staging = stack.enter_context(stores.new_files(f"{folder}/step-{self.step}", last=self._name))
            for name, chunks in self._files.items():
                file = stack.enter_context((staging / name).open("wb"))  # on NFS, closing it waits for the server
                for chunk in chunks:
                    file.write(chunk)
                    on_progress()
            return stack.pop_all()


def _own_slice(whole: Shard, rank: int, size: int) -> Shard:
    """Return the part of a parameter that ZeRO-3 gives a process, so that a snapshot suits both kinds of shards."""
    length = -(-len(whole.values) // size)
    start = min(rank * length, len(whole.values))
    return Shard(whole.spec, whole.values[start : start + length], start)


def _safetensors(tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str]) -> Iterator[bytes]:
    """Yield a safetensors file in chunks. The library writes in one call, in which a hang looks like a slow disk."""
    names = sorted(tensors, key=lambda name: -tensors[name].element_size())  # so that each tensor is aligned
    empty = serialize({name: torch.empty(0, dtype=tensors[name].dtype) for name in names}, dict(metadata) or None)
    header = json.loads(empty[8:])
    end = 0
    for name in names:
        header[name]["shape"] = list(tensors[name].shape)
        header[name]["data_offsets"] = [end, end + tensors[name].nbytes]
        end += tensors[name].nbytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    yield struct.pack("<Q", len(text)) + text
    for name in names:
        if tensors[name].numel():
            content = tensors[name].detach().contiguous().view(-1).view(torch.uint8).numpy()
            for start in range(0, len(content), _CHUNK_BYTES):
                yield content[start : start + _CHUNK_BYTES].tobytes()


def _finish(folder: str, step: int, parts: int, keep: int | None) -> None:
    """Write the manifest of a snapshot whose parts are all there, and delete old snapshots."""
    with stores.new_files(f"{folder}/step-{step}") as staging:
        (staging / MANIFEST).write_text(json.dumps({"parts": parts}))
    if keep:
        prune_unclaimed(folder, step, keep)


def write(folder: str, replica: Replica) -> None:
    """Write the snapshot of a replica that has one process, and wait for it. Raise an `OSError` if that fails."""
    _Part(replica).stage(folder).close()
    _finish(folder, replica.step, 1, keep=None)


def _make_room_for_thread() -> None:
    """Give back the memory that passes have freed, and raise an `OSError` if a thread would still lack some.

    At a limit such as `ulimit -d`, a thread can die before its first line. `Thread.start` then waits forever.
    """
    trim_heap()
    mmap.mmap(-1, _THREAD_BYTES, flags=mmap.MAP_PRIVATE).close()


class Uploads:
    """Has at most one upload of a process under way.

    Args:
        keep: Number of the newest snapshots that stay in a folder which the coordinator does not see. None keeps all.
        waits: Whether a snapshot waits for a slow upload before it: a run that compacts cannot make it again.
    """

    def __init__(self, folder: str, replica: Replica, keep: int | None, waits: bool = False) -> None:
        self._waits = waits
        self._folder = folder
        self._replica = replica
        self._keep = keep
        self._upload: _Upload | None = None

    def save(self, is_last: bool) -> int:
        """Write the weights to temporary files, begin to move or upload them, and return their digest.

        Args:
            is_last: Whether the run ends with this snapshot, and so waits a while for it.

        Raises:
            OSError: The temporary files cannot be written, or the process is at its limit of memory.
        """
        replica = self._replica
        digest = replica.digest()
        timeout = self._final_timeout() if is_last else _BETWEEN_SNAPSHOTS
        if self._waits and not is_last:
            timeout = min(self._final_timeout(), stores.timeouts_of(self._folder).write / 2)
        if is_last and self._upload is not None:
            self._upload.ends_while_moving(timeout)
        if replica.memory.total(int(not self._ends_within(timeout))):
            _log.warning("snapshots are left out while an earlier one is still on its way to %s", self._folder)
            return digest
        replica.memory.together(self._begin)
        if is_last:
            self.finish(timeout)
        else:
            self._ends_within(stores.timeouts_of(self._folder).flush)
        return digest

    def finish(self, timeout: float = _AT_END) -> None:
        """Wait a while for an upload that the end of the run would cut off, and then as long as its pieces arrive."""
        if self._upload is not None and not self._upload.ends_while_moving(timeout):
            _log.warning("the last snapshot has not reached %s, and is given up: the ledger is complete", self._folder)

    def is_idle(self) -> bool:
        """Wait a while for the uploads of all processes, and return whether they have ended."""
        return not self._replica.memory.total(int(not self._ends_within(_AT_END)))

    def _begin(self) -> None:
        _make_room_for_thread()
        self._upload = _Upload(self._folder, self._replica, self._keep)
        try:
            self._upload.stage()
        except OSError as error:
            if error.errno != errno.ENOSPC or not stores.is_uri(self._folder):
                raise
            text = f"{error.strerror}: snapshots pass through {stores.cache_root()}, which ZORAY_CACHE moves"
            raise OSError(error.errno, text) from error

    def _final_timeout(self) -> float:
        tensors = [*(shard.values for shard in self._replica.shards()), *self._replica.moments.values()]
        return _AT_END + sum(tensor.nbytes for tensor in tensors) / SLOWEST_RATE

    def _ends_within(self, seconds: float) -> bool:
        return self._upload is None or self._upload.ends_within(seconds)


class _Upload:
    """One part of a snapshot on its way. A thread makes all calls to the folder: nothing interrupts one that hangs."""

    def __init__(self, folder: str, replica: Replica, keep: int | None) -> None:
        self._folder = folder
        self._step = replica.step
        self._parts = replica.memory.size
        self._keep = keep
        self._staged: Future[None] = Future()
        self._progressed = time.monotonic()
        self._is_given_up = False
        self._thread = threading.Thread(target=self._run, args=(_Part(replica),), daemon=True)

    def stage(self) -> None:
        """Begin, and return once the weights may change: they are written, or the snapshot is given up."""
        self._progressed = time.monotonic()
        self._thread.start()
        while not self._staged.done():
            now = time.monotonic()  # first, or progress that is made in between would count as a stall
            left = self._progressed + _STALL_SECONDS - now
            if left <= 0:
                self._is_given_up = True
                text = "the snapshot of step %d is left out: writing it for %s has hung for %g s"
                _log.warning(text, self._step, self._folder, _STALL_SECONDS)
                return
            with pulse.waiting(left):
                wait([self._staged], left)
        self._staged.result()

    def ends_within(self, seconds: float) -> bool:
        """Wait for its end, until `seconds` after it was staged. Return whether it has ended."""
        if not self._is_given_up:
            with pulse.waiting(seconds):
                self._thread.join(max(0.0, self._progressed + seconds - time.monotonic()))
        return not self._thread.is_alive()

    def ends_while_moving(self, seconds: float) -> bool:
        """Wait as `ends_within` does, and then as long as the upload's pieces arrive."""
        self.ends_within(seconds)
        while self._thread.is_alive() and (left := pulse.last_piece() + _STALL_SECONDS - time.monotonic()) > 0:
            self._thread.join(left)
        return not self._thread.is_alive()

    def _note_progress(self) -> None:
        if self._is_given_up:
            raise TimeoutError("the weights have changed meanwhile")
        self._progressed = time.monotonic()

    def _run(self, part: _Part) -> None:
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
            if all(part_name(rank, self._parts) in names for rank in range(self._parts)):
                remove_incomplete(self._folder, self._step)
                _finish(self._folder, self._step, self._parts, self._keep)
        except OSError as error:
            _log.warning("the snapshot of step %d is left out: %s", self._step, error)


def load_newest(folder: str, replica: Replica, agreed: Agreed) -> bytes | None:
    """Bring the replica to the newest snapshot that can be used.

    Returns:
        The hash of the last commit in it. None if there is no such snapshot, and the replica is as it was.

    Raises:
        ResourceError: A snapshot could not be read to its end; the replica cannot be used any more.
    """
    memory = replica.memory
    while True:
        # Rank 0 chooses, and the sum over the ranks broadcasts its choice.
        step = memory.total(_newest(folder, agreed) if memory.rank == 0 else 0)
        if not step:
            return None
        digest, head = agreed[step]
        try:
            _load(folder, replica, step, digest)
            return head
        except ResourceError:
            raise
        except Exception as error:
            _log.warning("the snapshot of step %d in %s is not used: %s", step, folder, error)
        agreed = {earlier: agreed[earlier] for earlier in agreed if earlier < step}


def replay(
    replica: Replica,
    ledger: Ledger,
    snapshots: str | None = None,
    agreed: Agreed | None = None,
    step: int | None = None,
) -> None:
    """Bring a replica at step 0 to a step of a run: from the newest usable snapshot, then commit by commit.

    Args:
        snapshots: Path or URI of the run's snapshots.
        agreed: Digests of the snapshots that can be used; by default there are none.
        step: Step to reach, by default the last one.

    Raises:
        LedgerError: The ledger belongs to another model, or the snapshot of its floor cannot be used.
        RunError: The ledger does not have the step, or it is out of reach.
    """
    check_base(ledger.header, replica, str(ledger.path))
    goal = ledger.next_step if step is None else step
    if not 0 <= goal <= ledger.next_step:
        advice = f"give a step from 0 to {ledger.next_step}"
        raise RunError(f"The run has no step {goal}.", where=str(ledger.path), advice=advice)
    if snapshots and agreed:
        lowest = min(goal, ledger.floor_step)
        load_newest(snapshots, replica, {earlier: agreed[earlier] for earlier in agreed if lowest <= earlier <= goal})
    load_floor(replica, ledger, goal)
    for commits in ledger.chunks(replica.step, goal):
        replica.apply(commits)


def load_floor(replica: Replica, ledger: Ledger, goal: int) -> None:
    """Bring a replica that is below the floor of a compacted ledger to where it can replay up to the step `goal`.

    Raises:
        LedgerError: The floor's snapshot cannot be used.
        RunError: The step is out of reach.
    """
    step = min(goal, ledger.floor_step)
    if ledger.floor is None or replica.step >= step:
        return
    require_reach(ledger, goal)
    digest = ledger.floor.digests[step]
    try:
        _load(ledger.floor_folder, replica, step, digest)
    except ResourceError:
        raise
    except Exception as error:
        what = f"The snapshot of step {step}, which stands in for dropped commits, cannot be used: {error}"
        advice = "if the run was compacted meanwhile, try again; otherwise `zoray verify` says what is left of it"
        raise SnapshotError(what, where=ledger.floor_folder, advice=advice) from error


def require_reach(ledger: Ledger, step: int) -> None:
    """Raise a `RunError` if a compacted ledger has neither the commits of a step nor its snapshot."""
    if ledger.floor and 0 < step < ledger.floor.step and step not in ledger.floor.digests:
        what = f"Step {step} is out of reach: the run is compacted up to step {ledger.floor_step}."
        advice = f"give a step from {ledger.floor_step} to {ledger.next_step}, or one whose snapshot is kept"
        raise RunError(what, where=str(ledger.path), advice=advice)


def load_weights(replica: Replica, ledger: Ledger, snapshots: str, step: int) -> bool:
    """Load only the weights of a step that the floor records, and return whether any copy has them intact.

    The replica has one process. It keeps its moments, so it must apply no commit afterwards.
    """
    floor = ledger.floor
    if floor and floor.weights(step):
        for folder in (ledger.floor_folder, snapshots):
            place = snapshot_place(folder, step, floor.digests[step])
            if not stores.list_names(place):
                continue
            with stores.local_folder(place, {MOMENTS}) as local:
                if stored_digests(str(local)).weights == floor.weights(step):
                    replica.load(_Weights(local, {MOMENTS}), step, replica.moments)
                    return True
    return False


class _Weights:
    """The weights in a snapshot, a `zoray.shards.base.Reader`. The files are mapped, not read."""

    def __init__(self, folder: Path, unneeded: Container[str]) -> None:
        self._parts: dict[str, list[tuple[int, torch.Tensor]]] = defaultdict(list)
        has_moments = MOMENTS not in unneeded and presence.exists(folder / MOMENTS)
        self.moments = load_file(folder / MOMENTS) if has_moments else {}
        for part in part_names(folder):
            if part in unneeded:
                continue
            file: Any = safe_open(folder / part, framework="pt")
            for name, start in json.loads(file.metadata()["starts"]).items():
                self._parts[name].append((start, file.get_tensor(name)))

    def __call__(self, spec: ParamSpec, start: int, stop: int) -> torch.Tensor:
        """Read elements [start, stop) of a parameter."""
        parts = self._parts[spec.name]
        return torch.cat([values[max(start - first, 0) : max(stop - first, 0)] for first, values in parts])


def _load(folder: str, replica: Replica, step: int, digest: str) -> None:
    memory = replica.memory
    # If as many processes wrote the snapshot, each has the same part of every parameter again.
    others = () if memory.runs_jointly else set(range(memory.size)) - {memory.rank}
    unneeded = {part_name(rank, memory.size) for rank in others}
    with ExitStack() as stack:

        def open_weights() -> _Weights:
            local = stack.enter_context(stores.local_folder(snapshot_place(folder, step, digest), unneeded))
            return _Weights(local, unneeded)

        def part_digest() -> int:
            return sum(
                tensor_digest(shard.spec.name, weights(shard.spec, shard.start, shard.stop), shard.start)
                for shard in replica.shards()
            )

        weights = memory.together(open_weights)
        actual = f"{replica.total_digest(memory.together(part_digest), weights.moments):016x}"
        if actual != digest:
            raise ValueError(f"its digest is {actual}, and the replicas agreed on {digest}")
        try:
            replica.load(weights, step, weights.moments)
        except Exception as error:
            what = f"The snapshot of step {step} could not be read to its end: {error}"
            advice = "check its storage and this machine's free memory"
            raise ResourceError(what, where=folder, advice=advice) from error


def _newest(folder: str, agreed: Agreed) -> int:
    """Return the latest agreed step that has a complete snapshot, or 0 if there is none."""
    newest: Future[int] = Future()

    def find() -> None:
        try:
            newest_first = (step for step in reversed(snapshot_steps(folder)) if step in agreed)
            places = ((step, snapshot_place(folder, step, agreed[step][0])) for step in newest_first)
            newest.set_result(next((step for step, place in places if MANIFEST in stores.list_names(place)), 0))
        except Exception as error:
            newest.set_exception(error)

    threading.Thread(target=find, daemon=True).start()  # nothing interrupts a call to a mount that hangs
    timeout = stores.timeouts_of(folder).listing
    try:
        with pulse.waiting(timeout or 0.0):
            return newest.result(timeout)
    except stores.StoreError as error:
        _log.warning("no snapshot is used: %s", error)
    except TimeoutError:
        _log.warning("no snapshot is used: %s has not replied for %g s", folder, timeout)
    return 0
