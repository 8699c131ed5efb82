"""The sites of one key: the files of each, and the rules that keep a row from getting two budgets.

A run without sites has one unnamed site, None, whose files are at the top of the key's place. A key that was made for
no site may serve all sites of its first run, each with an account of its own, if their rows differ. An
*unbound* account has terms that name no data. A key may have several under any names, and then gets no new account.

[SITE/]key.json     the key, the address at which it was made, and its owner's limits
sites.json          the sites of the first run, if the key was not made for one
SITE/rows.bin       hashes of the site's rows, if the place serves several sites
SITE/files.bin      those of its whole files
SITE/units.bin      those of its units, if the sites have one key
[SITE/]terms.json   what the budget pays for, and for which data. It is fixed at the first use
[SITE/]data.json    those data, if the account is unbound
SITE/bound/         the prompt, tokenizer and model that may meet the rows (`zoray.privacy.binding`)
[SITE/]charges/N    the name of the sum that has used the budget's Nth. It is created only if absent, before any work
[SITE/]sums/NAME    the sum as it was sent
[SITE/]sums.parts/  the parts of a sum, without noise, until it is recorded (`zoray.privacy.parts`)
[SITE/]sums.done/   an empty receipt for each part of a run's latest steps
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from zoray.errors import ConfigError, shorten
from zoray.ledger.store.base import RunStore
from zoray.privacy.accounting import NEW_KEY, BudgetRequest, BudgetTerms, refusal
from zoray.privacy.rows import RowHashes
from zoray.system.deleting import Proof

KEY = "key.json"
TERMS = "terms.json"
DATA = "data.json"
BOUND = "bound"
SUMS = "sums"
PARTS = "sums.parts"  # no site's name has a dot
RECEIPTS = "sums.done"
_SITES = "sites.json"
_ROWS = "rows.bin"
_FILES = "files.bin"
_UNITS = "units.bin"


class Record(NamedTuple):
    """The terms of an account, and the digest of its data. An unbound account has none."""

    terms: BudgetTerms
    digest: str | None


@dataclass(frozen=True)
class SiteFiles:
    """The files of one site in a key's place."""

    store: RunStore
    site: str | None

    def path(self, name: str) -> str:
        """Return the path of a file within the place."""
        return f"{self.site}/{name}" if self.site else name

    def read(self, name: str) -> bytes | None:
        """Return the content of a file, or None if it is absent."""
        return self.store.read(self.path(name))

    def create(self, name: str, content: bytes) -> bool:
        """Write a file, as `RunStore.create` does."""
        return self.store.create(self.path(name), content)

    def names(self, folder: str) -> list[str]:
        """Return the names in a folder."""
        return self.store.names(self.path(folder))

    def remove(self, name: str) -> None:
        """Delete a file, if it exists."""
        self.store.remove(self.path(name), Proof.of_job(self.store.address))

    def read_key(self) -> bytes | None:
        """Return the file of the site's own key, or else of the place's. Refuse a place with other sites' keys only."""
        content = self.read(KEY)
        if content is None:
            content = self.store.read(KEY)
        if content is None and (owners := sites_with_keys(self.store)):
            what = f"The keys in {self.store.address} were made for {named(owners)}, and not for {named([self.site])}."
            raise refusal(what, advice=f"Use those names in `sites`. {NEW_KEY}")
        return content

    def check_owner(self, owner: str | None) -> None:
        """Refuse a key that was made for another site."""
        if owner not in (None, self.site):
            what = f"The key in {self.store.address} was made for {named([owner])}, and not for {named([self.site])}."
            raise refusal(what, advice=f"Use that name in `sites`. {NEW_KEY}")

    def record(self) -> Record | None:
        """Return the record of the site's account, or None if it has none."""
        content = self.read(TERMS)
        if content is None:
            return None
        fields = dict(json.loads(content))
        digest = fields.pop("data", None)
        fields.pop("old_names", None)
        later_sizes = tuple((first, size) for first, size in fields.pop("later_sizes", ()))
        return Record(BudgetTerms(**fields, later_sizes=later_sizes), digest)

    def later_digest(self) -> str | None:
        """Return the digest of the data that have been recorded beside the terms of an unbound account, if any."""
        content = self.read(DATA)
        return None if content is None else str(json.loads(content))


@dataclass(frozen=True)
class OtherSites:
    """The accounts in a key's place besides the one that a request is for.

    Attributes:
        share_key: Whether the key was made for no site, so that all sites of its first run use it.
    """

    store: RunStore
    request: BudgetRequest
    share_key: bool

    def warnings(self, sites: Iterable[str | None]) -> list[str]:
        """Return a warning if some of the sites of `unbound_accounts` are not the run's."""
        strangers = [site for site in sites if site not in self.request.sites]
        if not strangers:
            return []
        return [
            f"this key has been spent for {named(strangers)} too. For rows that several of these have read, "
            "their epsilons add up"
        ]

    def check(self) -> None:
        """Refuse to open an account that would be a second budget for some rows."""
        request = self.request
        if self.share_key:
            self._check_first_run()
        for site in self.store.names():
            if site == request.site:
                continue
            both = f"Sites {site} and {request.site}"
            if request.files.found_in(self._hashes(site, _FILES)) or request.rows.overlaps(self._hashes(site, _ROWS)):
                what = f"{both} have the same training rows, on which each would spend a budget."
                raise refusal(what, where=f"sites.{request.site}.train", advice="Give each row to one site.")
            if request.units.found_in(self._hashes(site, _UNITS)):
                what = f"{both} have one key and equal values of {request.terms.unit!r}, which would get two budgets."
                advice = "Give each unit to one site. If the values mean others there: zoray keygen FOLDER --site NAME."
                raise refusal(what, where="privacy.unit", advice=advice)

    def claim(self) -> None:
        """Record what `check` needs when another site asks."""
        request = self.request
        records = {_ROWS: request.rows, _FILES: request.files}
        if self.share_key:
            first = {"sites": request.sites, "columns": request.columns, "unit": request.terms.unit}
            self.store.create(_SITES, json.dumps(first).encode())
            self._check_first_run()
            sites = request.sites
            if request.terms.unit:
                records[_UNITS] = request.units
        else:
            sites = sites_with_keys(self.store)
        if len(sites) > 1:
            own = SiteFiles(self.store, request.site)
            if not all(own.create(name, bytes(hashes)) for name, hashes in records.items()):
                raise other_data()
            self.check()  # of two sites that write at the same time, at least one sees the other

    def _check_first_run(self) -> None:
        request = self.request
        check_first_run(self.store, request.site, request.sites, request.columns, request.terms.unit)

    def _hashes(self, site: str, name: str) -> RowHashes:
        return RowHashes(SiteFiles(self.store, site).read(name) or b"")


def check_first_run(store: RunStore, site: str | None, sites: list[str], columns: list[str], unit: str | None) -> None:
    """Refuse a new account to all but the sites of the first run, for a key that was made for none."""
    owners = list(unbound_accounts(store, site))
    if not owners and (content := store.read(_SITES)) is not None:
        first = json.loads(content)
        if first["sites"] != sites:
            owners = first["sites"] or [None]
        elif (first["columns"], first["unit"]) != (columns, unit):
            raise other_data()
    if owners:
        what = f"The key belongs to {named(owners)}, and the run has {named(sites or [None])}."
        raise refusal(what, advice=f"Keep the sites of its first run. {NEW_KEY}")


def unbound_accounts(store: RunStore, besides: str | None) -> dict[str | None, BudgetTerms]:
    """Return the terms of the other sites' unbound accounts, by site."""
    records = {site: SiteFiles(store, site).record() for site in (None, *store.names()) if site != besides}
    return {site: record.terms for site, record in records.items() if record and record.digest is None}


def sites_with_keys(store: RunStore) -> list[str]:
    """Return the sites that have a key of their own in a place."""
    return [name for name in store.names() if SiteFiles(store, name).read(KEY) is not None]


def named(sites: Sequence[str | None]) -> str:
    """Return sites as a text for a message. None stands for a run without sites."""
    return shorten([f"site {site}" if site else "a run without sites" for site in sites])


def other_data() -> ConfigError:
    """Return the error for a run whose data are not those that the key is bound to."""
    what = "The key belongs to other training data: its first run read other rows or columns."
    return refusal(what, advice=f"To resume a run, restore its data. {NEW_KEY}")
