"""How much a run stores by its end: its ledger, its snapshots and its tokens."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from zoray.data.source import find_files
from zoray.errors import ZorayError
from zoray.run.retention import kept_by_replica
from zoray.schema import RunConfig
from zoray.schema.section import listed
from zoray.step.loading.memory_plan import ledger_bytes, snapshot_bytes
from zoray.step.loading.shapes import Shapes
from zoray.system.files import exists, is_uri

SUPPLIED_VOLUME = 200 << 30
"""Bytes of the claim in k8s/base/cluster/storage.yaml."""

_COMMITS_BETWEEN_SNAPSHOTS = 1000
"""Assumed without `save_steps`, where a snapshot is written after some seconds' worth of replay."""

_COMPRESSED = (".parquet", ".gz", ".zst", ".bz2", ".xz")
_COMPRESSION = 3
"""Usual ratio of text to its compressed size."""


class Storage(NamedTuple):
    """The most bytes that a run's files take.

    Attributes:
        snapshots: 0 if they are in a `snapshot_dir`.
        tokens: An estimate from the size of the data files that this machine finds.
    """

    ledger: int
    snapshots: int
    tokens: int

    @classmethod
    def of(cls, config: RunConfig, shapes: Shapes) -> Storage:
        ledger = ledger_bytes(config, shapes)
        if config.compact:
            # The commits of one interval stay until the snapshot of the next is complete.
            kept = 2 * (config.save_steps or _COMMITS_BETWEEN_SNAPSHOTS)
            ledger = min(ledger, ledger * kept // config.max_steps)
        snapshots = 0 if config.snapshot_dir else _snapshots(config) * snapshot_bytes(config, shapes)
        return cls(ledger, snapshots, _token_bytes(config))

    def advice(self, config: RunConfig) -> str:
        """Return what makes the largest part smaller."""
        if max(self) == self.ledger:
            return "set a lower save_steps" if config.compact else "add compact=true, which drops old commits"
        if max(self) == self.snapshots:
            return "keep fewer snapshots with save_total_limit, or move them with snapshot_dir"
        return "keep the run in a bucket"


def volume_notes(config: RunConfig, shapes: Shapes, models: int = 0) -> list[str]:
    """Return a note if the run, with these bytes of `models`, would fill the volume that is supplied for Kubernetes."""
    storage = Storage.of(config, shapes)
    total = sum(storage) + models
    if is_uri(config.output_dir) or total <= SUPPLIED_VOLUME:
        return []
    what = f"the run stores up to {total >> 30:,} GiB, and the volume of k8s/ has {SUPPLIED_VOLUME >> 30} GiB"
    return [f"{what}: use a larger one, or {storage.advice(config)}"]


def _snapshots(config: RunConfig) -> int:
    """Return the most snapshots at a time: those that are kept, one that is being written, and the best."""
    written = config.max_steps // (config.save_steps or 1)
    return min(written, kept_by_replica(config) or written) + 1 + (config.task.held_out is not None)


def _token_bytes(config: RunConfig) -> int:
    """Return the size of the data as plain text: a token takes four bytes, and has about as many characters."""
    if config.hides_data or config.sites:
        return 0
    total = 0
    for paths in filter(None, (listed(config.task.train), listed(config.task.eval))):
        with suppress(ZorayError, OSError):  # the run reports it
            files = find_files(paths) if all(map(exists, paths)) else []
            total += sum(file.size * (_COMPRESSION if file.name.endswith(_COMPRESSED) else 1) for file in files)
    return total
