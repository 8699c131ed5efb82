"""Which process of which run a replica's process is, and how it words its errors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from actors.replica.redaction import Redaction
from zoray.errors import ResourceError
from zoray.schema import RunConfig
from zoray.step.loading.memory_plan import shortage_error
from zoray.system.devices import out_of_memory


@dataclass(frozen=True)
class Process:
    """One process of a replica in one run: the whole replica, or one shard.

    Attributes:
        name: Name of the replica in messages.
        rank: Number of this process among those of the replica.
        snapshots: Folder or URI where the run keeps its snapshots.
        redaction: Filter of all that leaves the machine.
    """

    name: str
    rank: int
    config: RunConfig
    snapshots: str
    redaction: Redaction

    @property
    def who(self) -> str:
        """Return the process's name in an error, as in `replica r1, process 0 of 2`."""
        shards = self.config.memory.shards
        return f"replica {self.name}" + (f", process {self.rank} of {shards}" if shards > 1 else "")

    @contextmanager
    def reading_model(self) -> Iterator[None]:
        """At a site, redact the errors of loading the model.

        The run chooses the model's path, not the site. So an error could quote one of the site's private files.
        """
        from zoray.shards.process_group import peer_failed

        try:
            yield
        except Exception as error:
            cause = error.__cause__ or error
            if not self.config.sites or isinstance(error, ResourceError) or out_of_memory(cause) or peer_failed(cause):
                raise
            raise self.redaction.error(error) from None

    @contextmanager
    def starting(self, model: Any, doing: str) -> Iterator[None]:
        """Report the progress of a start-up phase that runs the model, and add advice to its errors."""
        from actors.replica.block_progress import block_progress

        with self.explained(doing), block_progress(model, doing):
            yield

    @contextmanager
    def explained(self, doing: str, loading: bool = False) -> Iterator[None]:
        """Turn out-of-memory errors, and the death of another shard, into errors with advice."""
        from zoray.shards.process_group import peer_failed

        try:
            yield
        except Exception as error:
            cause = error.__cause__ or error  # the error around it may blame the model, or a function of the user
            if out_of_memory(cause):
                who = f"{self.who}, {doing}"
                raise shortage_error(cause, self.config, who, loading=loading) from cause
            if self.config.memory.shards > 1 and peer_failed(cause):
                what = f"{self.who} has lost the others: {cause}"
                advice = "the log of the one that died says why"
                raise ResourceError(what, where="memory", advice=advice) from cause
            raise
