"""Snapshots: the trained weights at a step. They shorten a replay; the ledger alone gives the same weights.

A snapshot is a folder `step-N`. Its file `snapshot.json` is written last: without that file it does not exist. It is
used only if its weights have the digest that the replicas agreed on at its step.
"""

from __future__ import annotations

import errno
import json
import logging
import shutil
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import save_file

from zoray import stores
from zoray.directions.layout import ParamSpec
from zoray.errors import ResourceError, RunError
from zoray.identity import check_base
from zoray.ledger.log import Ledger
from zoray.replica import Replica
from zoray.update.digest import tensor_digest

_log = logging.getLogger(__name__)
_LAST = "snapshot.json"

_SPARE_BYTES = 64 << 20
"""Room that a snapshot leaves for commits."""

Agreed = Mapping[int, tuple[str, bytes]]
"""By step: the digest (hex) the replicas agreed on, and the hash of the last commit before the step."""


def save(folder: str, replica: Replica, keep: int | None = None) -> int:
    """Write the weights to folder/step-N and return their digest. Each process of the replica writes its own part.

    Args:
        folder: path or URI of the run's snapshots.
        replica: at step N.
        keep: delete all but the newest so many snapshots; None keeps all.

    Raises:
        OSError: the storage is full or gone.
    """
    memory, digest, place = replica.memory, replica.digest(), f"{folder}/step-{replica.step}"

    def write_part() -> None:
        values, starts = {}, {}
        for shard in memory.shards():
            values[shard.spec.name] = shard.values.cpu()
            starts[shard.spec.name] = shard.start
        _require_room(folder, memory.size * sum(each.nbytes for each in values.values()))
        with stores.new_files(place) as new:
            save_file(values, new / _part(memory.rank, memory.size), {"starts": json.dumps(starts)})

    def finish() -> None:
        with stores.new_files(place) as new:
            (new / _LAST).write_text(json.dumps({"parts": memory.size}))
        for step in [step for step in _steps(folder) if step <= replica.step][: -keep if keep else 0]:
            stores.remove(f"{folder}/step-{step}")

    def remove_incomplete() -> None:
        """Delete what killed replicas have left of earlier snapshots: it may fill the disk."""
        for step in (step for step in _steps(folder) if step < replica.step):
            if _LAST not in stores.list_names(f"{folder}/step-{step}"):
                stores.remove(f"{folder}/step-{step}")

    memory.together(lambda: remove_incomplete() if memory.rank == 0 else None)
    memory.together(write_part)
    memory.together(lambda: finish() if memory.rank == 0 else None)
    return digest


def _require_room(folder: str, size: int) -> None:
    """Raise OSError unless the disk has room for a snapshot. A full one ends the run, whose commits go there too."""
    if not stores.is_uri(folder):
        there = next(path for path in (Path(folder), *Path(folder).parents) if path.exists())
        if shutil.disk_usage(there).free < size + _SPARE_BYTES:
            raise OSError(errno.ENOSPC, "a snapshot would fill the disk", folder)


def load_newest(folder: str, replica: Replica, agreed: Agreed) -> bytes | None:
    """Bring the replica to the newest snapshot that can be used.

    Returns:
        The hash of the last commit in it. None if there is no such snapshot, and the replica is as it was.

    Raises:
        ResourceError: a snapshot could not be read to its end; the replica cannot be used any more.
    """
    memory = replica.memory
    while step := memory.total(_newest(folder, agreed) if memory.rank == 0 else 0):
        digest, head = agreed[step]
        try:
            _load(f"{folder}/step-{step}", replica, step, digest)
            return head
        except ResourceError:
            raise
        except Exception as error:
            _log.warning("the snapshot of step %d in %s is not used: %s", step, folder, error)
        agreed = {earlier: agreed[earlier] for earlier in agreed if earlier < step}
    return None


def replay(
    replica: Replica,
    ledger: Ledger,
    snapshots: str | None = None,
    agreed: Agreed | None = None,
    step: int | None = None,
) -> None:
    """Bring a replica of the base model to a step of a run: from the newest usable snapshot, then commit by commit.

    Args:
        replica: at step 0.
        snapshots: path or URI of the run's snapshots.
        agreed: which of them can be used; by default none.
        step: by default the last one.

    Raises:
        LedgerError: the ledger belongs to another model.
        RunError: the ledger does not have the step.
    """
    check_base(ledger.header, replica, str(ledger.path))
    goal = ledger.next_step if step is None else step
    if not 0 <= goal <= ledger.next_step:
        advice = f"give a step from 0 to {ledger.next_step}"
        raise RunError(f"The run has no step {goal}.", where=str(ledger.path), advice=advice)
    if snapshots and agreed:
        load_newest(snapshots, replica, {step: agreed[step] for step in agreed if step <= goal})
    for commits in ledger.chunks(replica.step, goal):
        replica.apply(commits)


class _Weights:
    """The weights in a snapshot, a `zoray.memory.base.Reader`. The files are mapped, not read."""

    def __init__(self, folder: Path, unneeded: Container[str]) -> None:
        self._parts: dict[str, list[tuple[int, torch.Tensor]]] = defaultdict(list)
        size = json.loads((folder / _LAST).read_text())["parts"]
        for part in (part for rank in range(size) if (part := _part(rank, size)) not in unneeded):
            file: Any = safe_open(folder / part, framework="pt")
            for name, start in json.loads(file.metadata()["starts"]).items():
                self._parts[name].append((start, file.get_tensor(name)))

    def __call__(self, spec: ParamSpec, start: int, stop: int) -> torch.Tensor:
        """Elements [start, stop) of a parameter."""
        parts = self._parts[spec.name]
        return torch.cat([values[max(start - first, 0) : max(stop - first, 0)] for first, values in parts])


def _load(place: str, replica: Replica, step: int, digest: str) -> None:
    memory = replica.memory
    # If as many processes wrote the snapshot, each has the same part of every parameter again.
    others = {_part(rank, memory.size) for rank in range(memory.size) if rank != memory.rank}
    with ExitStack() as stack:
        weights = memory.together(lambda: _Weights(stack.enter_context(stores.local_folder(place, others)), others))

        def part_digest() -> int:
            shards = memory.shards()
            return sum(tensor_digest(s.spec.name, weights(s.spec, s.start, s.stop), s.start) for s in shards)

        found = f"{memory.total(memory.together(part_digest)):016x}"
        if found != digest:
            raise ValueError(f"its digest is {found}, and the replicas agreed on {digest}")
        try:
            replica.load(weights, step)
        except Exception as error:
            what = f"The snapshot of step {step} could not be read to its end: {error}"
            raise ResourceError(what, where=place, advice="check its storage and this machine's free memory") from error


def _newest(folder: str, steps: Iterable[int]) -> int:
    """The last of some steps that has a complete snapshot; 0 if there is none."""
    try:
        found = reversed([step for step in _steps(folder) if step in steps])
        return next((step for step in found if _LAST in stores.list_names(f"{folder}/step-{step}")), 0)
    except stores.StoreError as error:
        _log.warning("no snapshot is used: %s", error)
        return 0


def _steps(folder: str) -> list[int]:
    names = (name.removeprefix("step-") for name in stores.list_names(folder) if name.startswith("step-"))
    return sorted(int(name) for name in names if name.isdecimal())


def _part(rank: int, size: int) -> str:
    return f"part-{rank}-of-{size}.safetensors"
