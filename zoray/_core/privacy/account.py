"""Binds a key to one budget, one site and one data set at its first use, and refuses a run that asks for others.

A key that was made for no site may serve all sites of its first run, each with an account of its own, if their rows
differ: a row is then in one account. Release 0.3.0 opened an account for any name. Those go on, and no more are opened.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from typing import NamedTuple

from zoray._core.privacy.accounting import Terms, calibrated, refusal
from zoray._core.privacy.key import NEW_KEY, Key, explained, named, of_site, sites_with_keys
from zoray._core.privacy.randomness import Secret
from zoray._core.privacy.rows import RowHashes
from zoray.errors import ConfigError

_TERMS = "terms.json"
_DATA = "data.json"
_SITES = "sites.json"
_ROWS = "rows.bin"
_FILES = "files.bin"
_UNITS = "units.bin"

_FAR = 8
"""A noised count lies within this number of deviations of the true one."""


@dataclass(frozen=True)
class Request:
    """What a run asks of a key.

    Attributes:
        terms: Its terms, without the count and the noise.
        site: The replica's site.
        sites: All sites of the run, sorted.
        digest: Digest of the rows and their units. It does not depend on their order or on the tokenizer.
        files: A hash of each file's rows.
        units: The values of `terms.unit`, if it is set.
        columns: The columns that `rows` are hashes of.
        has_old_rules: Whether the run has the `data_rules` of release 0.3.0 or before.
    """

    terms: Terms
    site: str | None
    sites: list[str]
    digest: str
    rows: RowHashes
    files: RowHashes
    units: RowHashes
    columns: list[str]
    has_old_rules: bool

    @property
    def count(self) -> int:
        """Return the exact number of rows, or of units. It leaves the replica only with noise."""
        return len(self.units if self.terms.unit else self.rows)


class _Record(NamedTuple):
    """The terms of an account, and the digest of its data, which release 0.3.0 did not record."""

    terms: Terms
    digest: str | None


class Account:
    """The terms of a key at one site. Only `open` writes anything.

    Attributes:
        is_old: Whether release 0.3.0 has opened it.
        has_old_run: Whether the run may be from that release too. Such a run goes on as it was.
    """

    def __init__(self, key: Key, request: Request) -> None:
        self.key = key
        self.request = request
        self._store = key.store
        with explained(self._store):
            record = self._record(request.site)
        self.is_old = record is not None and record.digest is None
        self.has_old_run = self.is_old and request.has_old_rules

    def quote(self) -> Terms:
        """Return the terms that `open` would, and bind the key to nothing.

        Raises:
            ConfigError: The key does not pay for the request.
        """
        self._check_limits()
        request = self.request
        with explained(self._store):
            record = self._record(request.site)
            if record is not None:
                self._check(record)
                return record.terms
            terms = priced(request.terms, request.count, self.key.secret.derive("rows", request.site, request.digest))
            self._check_other_accounts()
        return terms

    def open(self, secret: Secret) -> Terms:
        """Return the terms, and bind the key to them and to the data unless it is bound.

        Args:
            secret: The site's secret for the tokenized data.

        Raises:
            ConfigError: The key does not pay for the request.
        """
        terms = self.quote()
        request = self.request
        with explained(self._store):
            if self._record(request.site) is None:
                self._claim_site()
                self._store.create(self._own(_TERMS), json.dumps({**asdict(terms), "data": request.digest}).encode())
            elif self.is_old and (not self.has_old_run or self._counted(terms, secret)):
                self._store.create(self._own(_DATA), json.dumps(request.digest).encode())
            record = self._record(request.site)  # another replica may have been faster
            assert record is not None
            self._check(record)
        return record.terms

    def old_accounts(self) -> dict[str | None, Terms]:
        """Return the terms of the key's other accounts from release 0.3.0."""
        records = {site: self._record(site) for site in (None, *self._store.names()) if site != self.request.site}
        return {site: record.terms for site, record in records.items() if record and record.digest is None}

    def has_same_rows(self, site: str | None, terms: Terms, secret: Secret) -> bool:
        """Return whether what one of `old_accounts` has spent must count as spent on this account's rows.

        Args:
            secret: That site's secret for this account's tokenized data.
        """
        is_of_this_run = site in self.request.sites
        if not is_of_this_run and not self.has_old_run:
            return True  # nothing shows that its rows were other ones
        if (digest := self._old_digest(site)) is not None:
            return digest == self.request.digest
        # Other data of that size give the same count once in about 35 times, and a run's sites are often equally large.
        return not is_of_this_run and self._counted(terms, secret)

    def _check_limits(self) -> None:
        wanted = self.request.terms
        for name, value, limit in (
            ("epsilon", wanted.epsilon, self.key.epsilon),
            ("delta", wanted.delta, self.key.delta),
        ):
            if limit is not None and value > limit:
                what = f"The key was made for at most {name} {limit:g}, and the run asks for {value:g}."
                raise refusal(what, where=f"privacy.{name}", advice=f"Set it to {limit:g} or less.")

    def _check(self, record: _Record) -> None:
        wanted = self.request.terms
        terms = record.terms
        if replace(wanted, steps=max(wanted.steps, terms.steps)) != replace(terms, rows=0, multiplier=0.0):
            what = f"The key pays for {terms}, and the run asks for {wanted}."
            raise refusal(what, advice=f"Keep those values. {NEW_KEY}")
        if self.has_old_run:
            return  # release 0.3.0 let runs on different data share a key's charges
        digest = record.digest or self._old_digest(self.request.site)
        if digest is None:
            is_same = abs(terms.rows - self.request.count) <= _FAR * terms.count_deviation
        else:
            is_same = digest == self.request.digest
        if not is_same:
            raise _other_data()

    def _check_other_accounts(self) -> None:
        """Refuse to open an account that would be a second budget for some rows."""
        request = self.request
        if self.key.site is None:
            self._check_first_run()
        for site in self._store.names():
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

    def _check_first_run(self) -> None:
        """Refuse all but the sites of the first run, for a key that was made for none."""
        request = self.request
        owners = list(self.old_accounts())
        if not owners and (content := self._store.read(_SITES)) is not None:
            first = json.loads(content)
            if first["sites"] != request.sites:
                owners = first["sites"] or [None]
            elif (first["columns"], first["unit"]) != (request.columns, request.terms.unit):
                raise _other_data()
        if owners:
            what = f"The key belongs to {named(owners)}, and the run has {named(request.sites or [None])}."
            raise refusal(what, advice=f"Keep the sites of its first run. {NEW_KEY}")

    def _claim_site(self) -> None:
        """Record what `_check_other_accounts` needs when another site asks."""
        request = self.request
        records = {_ROWS: request.rows, _FILES: request.files}
        if self.key.site is None:
            first = {"sites": request.sites, "columns": request.columns, "unit": request.terms.unit}
            self._store.create(_SITES, json.dumps(first).encode())
            self._check_first_run()
            sites = request.sites
            if request.terms.unit:
                records[_UNITS] = request.units
        else:
            sites = sites_with_keys(self._store)
        if len(sites) > 1:
            if not all(self._store.create(self._own(name), bytes(hashes)) for name, hashes in records.items()):
                raise _other_data()
            self._check_other_accounts()  # of two sites that write at the same time, at least one sees the other

    def _hashes(self, site: str, name: str) -> RowHashes:
        return RowHashes(self._store.read(of_site(site, name)) or b"")

    def _counted(self, terms: Terms, secret: Secret) -> bool:
        """Return whether release 0.3.0 would have made these terms' count of the request's data."""
        return terms.rows == _noised(self.request.count, terms, secret)

    def _record(self, site: str | None) -> _Record | None:
        content = self._store.read(of_site(site, _TERMS))
        if content is None:
            return None
        fields = dict(json.loads(content))
        digest = fields.pop("data", None)
        return _Record(Terms(**fields), digest)

    def _old_digest(self, site: str | None) -> str | None:
        content = self._store.read(of_site(site, _DATA))
        return None if content is None else str(json.loads(content))

    def _own(self, name: str) -> str:
        return of_site(self.request.site, name)


def priced(wanted: Terms, count: int, secret: Secret) -> Terms:
    """Return the terms with a noised count, and with the noise that their sums need.

    Raises:
        ConfigError: Delta is too large for that count, or no noise suffices.
    """
    counted = replace(wanted, rows=_noised(count, wanted, secret))
    if counted.delta * counted.rows >= 1:
        what = f"delta {wanted.delta:g} is too large for these data: it would allow whole rows to be published."
        advice = f"Use a delta well below 1 / rows, such as {counted.safe_delta}."
        raise refusal(what, where="privacy.delta", advice=advice)
    return calibrated(counted)


def _noised(count: int, terms: Terms, secret: Secret) -> int:
    noise = secret.derive("count", terms.count_deviation).gaussian(1, terms.count_deviation)
    return max(2, count + int(noise[0]))


def _other_data() -> ConfigError:
    what = "The key belongs to other training data: its first run read other rows or columns."
    return refusal(what, advice=f"To resume a run, restore its data. {NEW_KEY}")
