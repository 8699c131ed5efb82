"""All that a replica's handshake tells of its data."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from zoray._core.ledger.header import RecordedPrivacy
from zoray._core.schema import RunConfig

if TYPE_CHECKING:
    from zoray._core.data.base import Task


class DataFacts(NamedTuple):
    """The number of training examples, their digest and mean length, and the digest of the held-out ones.

    Attributes:
        header: What a private run adds to the ledger's header.
        warnings: Warnings that have no exact fact of the data.
    """

    rows: int
    digest: str
    tokens_per_example: float
    eval_digest: str
    header: dict[str, RecordedPrivacy]
    warnings: list[str]


def data_facts(config: RunConfig, task: Task) -> DataFacts:
    """Return what the coordinator may know of a task's data."""
    if config.privacy:
        from zoray._core.gradients.curator import Curator

        curator = Curator(config, task)
        record = curator.record
        return DataFacts(
            record["count"], curator.data_name, 0.0, task.eval_digest, {"privacy": record}, curator.warnings
        )
    return DataFacts(task.train_size, task.digest, task.tokens_per_example, task.eval_digest, {}, [])
