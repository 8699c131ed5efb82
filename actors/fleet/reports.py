"""Writes down what a replica reports besides its results."""

from __future__ import annotations

from actors.metrics.journal import Journal
from actors.transport.base import explained
from actors.transport.link import Link
from actors.transport.records import GATHERED, MalformedRecord, UnexpectedError
from zoray.errors import ZorayError


async def record_report(replica: Link, journal: Journal) -> None:
    """Write down how much memory a replica uses, what its transfers have cost, its warnings, and its completions.

    Raises:
        MalformedRecord: The replica has sent something else.
    """
    try:
        rounds = await replica.reports()
    except replica.lost:
        return  # its next reply shows that
    except MalformedRecord:
        raise
    except (ZorayError, UnexpectedError) as error:
        journal.warn(explained(error, f"the report of replica {replica.name}").what)
        return
    for reports in rounds:
        sizes = {kind: sum(report.memory.get(kind, 0) for report in reports) for kind in reports[0].memory}
        journal.gathered(sizes.pop(GATHERED, 0))
        journal.transferred([report.transfers for report in reports if report.transfers], replica.config)
        journal.exporter.memory(replica.name, sizes, [report.memory for report in reports])
        for report in reports:
            journal.warn(*report.warnings)  # each shard uploads its own part of a snapshot
            if report.completions is not None:
                journal.record_completions(report.completions)
