"""The one door for stored runs: it turns them into today's form. No module outside this folder knows a version.

`changes.upgrade` says which keys an earlier release meant. The two functions here write those into the configuration
and into the ledger's header when they are read. That happens in memory, because the header begins the hash chain.

`first_config` and `first_folder` read the one format that needs `zoray migrate`.

Read `changes` first. This folder may import what `zoray.run` may, and its neighbors there that do not import it.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from zoray.errors import LedgerError, RunError
from zoray.ledger.header import Header
from zoray.ledger.store.base import RunStore, StorageError
from zoray.ledger.store.salvage import open_salvaged
from zoray.run.upgrade.data_digests import with_todays_digests
from zoray.run.upgrade.groups import size_of_groups
from zoray.system.release import FORMAT

if TYPE_CHECKING:
    from zoray.run_file.yaml12 import Document


def todays_config(path: Path, store: RunStore) -> Document:
    """Return a local copy of a run's config.yaml in today's keys, unchecked."""
    from zoray.run_file.load import stored_document

    document = stored_document(path)
    if _is_older(document.data.get("format"), store):
        from zoray.run.upgrade.changes import upgrade_config

        upgrade_config(document.data, _stored_header(store))
    document.data.update(size_of_groups(document.data))
    return document


def todays_header(header: Header, store: RunStore) -> Header:
    """Return the header of a run's ledger as today's code would have written it."""
    # A program's own ledger may have any header.
    if not header.get("mathematics") or not _is_older(header.get("format"), store):
        return header
    from zoray.run.upgrade.changes import upgraded_mathematics

    upgraded: Header = {**header, "format": FORMAT, "mathematics": upgraded_mathematics(header)}
    return upgraded if header.get("format") else with_todays_digests(upgraded, store)


def _is_older(stored_format: object, store: RunStore) -> bool:
    """Return whether a run needs an upgrade, or raise a `RunError` if a later release has stored it."""
    if isinstance(stored_format, int) and stored_format > FORMAT:
        what = f"The run has format {stored_format}, and this release of Zoray reads formats up to {FORMAT}."
        raise RunError(what, where=store.address, advice="upgrade Zoray")
    return stored_format is None or (type(stored_format) is int and stored_format < FORMAT)


def _stored_header(store: RunStore) -> Header | None:
    """Return the ledger's header, or None if the run has not begun, or the header is damaged."""
    if not store.has_ledger():
        return None
    try:
        with open_salvaged(store) as ledger:
            return ledger.header
    except LedgerError as error:
        if isinstance(error, StorageError):  # an outage is no damage
            raise
        return None  # whoever needs the ledger reports it
