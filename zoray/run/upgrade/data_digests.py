"""The digests of an older run's training data, which today's code may turn into other tokens.

The ledger's digest then cannot tell edited data from new code. So the run's first resume records today's digest beside
the ledger, with a warning if the two differ. From then on, other data are refused as in any run.
"""

from __future__ import annotations

from zoray.ledger.header import Header
from zoray.ledger.store.base import RunStore

_FOLDER = "data"


def with_todays_digests(header: Header, store: RunStore) -> Header:
    """Return an older run's header with the digests that have been recorded since. The others are empty."""

    def recorded(site: str) -> str:
        return (store.read(_path(site)) or b"").decode()

    sites = header.get("sites")
    if not sites:
        former = {"": header["identity"]["data"]}
        return {**header, "identity": {**header["identity"], "data": recorded("")}, "former_data": former}
    return {
        **header,
        "identity": {**header["identity"], "data": ""},
        "sites": {site: {**facts, "data": recorded(site)} for site, facts in sites.items()},
        "former_data": {site: facts["data"] for site, facts in sites.items()},
    }


def record_digest(header: Header, store: RunStore, site: str, digest: str) -> list[str]:
    """Record today's digest of a site's data, if an older run has none yet, and return warnings.

    Args:
        header: The run's header in today's form.
        site: Name of the site. A run without sites has one, whose name is "".
    """
    former = header.get("former_data", {}).get(site)
    if former is None or not store.create(_path(site), digest.encode()) or digest == former:
        return []
    # A private run has only a keyed name of its data, which each release derives otherwise. A release that has recorded
    # the key has also bound it to the rows, so the key refuses edited ones.
    if "privacy" in (header["sites"][site] if site else header):
        return []
    return [
        f"the training data{f' of site {site}' * bool(site)} have another checksum than under Zoray "
        f"{header['identity']['version']}, which began the run. This release may read the same files otherwise, so it "
        "cannot tell whether they were edited. The run goes on with them as they are now. If they are the wrong ones, "
        f"stop it, restore them, and delete {store.locate(_path(site))}"
    ]


def _path(site: str) -> str:
    return f"{_FOLDER}/{site}.digest" if site else f"{_FOLDER}/digest"
