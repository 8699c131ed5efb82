"""Binds a key to one budget, one site and one data set at its first use, and refuses a run that asks for others."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

from zoray.privacy.accounting import NEW_KEY, BudgetRequest, BudgetTerms, calibrated, refusal
from zoray.privacy.key import Key, explained
from zoray.privacy.randomness import Secret
from zoray.privacy.site_budgets import DATA, TERMS, OtherSites, Record, SiteFiles, other_data

_FAR = 8
"""Most standard deviations between a noised count and the true one."""


class Account:
    """The terms of a key at one site. Only `open` writes anything.

    Attributes:
        is_unbound: Whether its terms name no data. Those of the next run are then recorded beside them.
    """

    def __init__(self, key: Key, request: BudgetRequest) -> None:
        self.key = key
        self.request = request
        self.files = SiteFiles(key.store, request.site)
        self.others = OtherSites(key.store, request, share_key=key.site is None)
        with explained(key.store):
            record = self.files.record()
        self.is_unbound = record is not None and record.digest is None

    def quote(self) -> BudgetTerms:
        """Return the terms that `open` would, without binding the key. Raise a `ConfigError` where it would."""
        request = self.request
        self.key.check_limits(request.terms.epsilon, request.terms.delta)
        with explained(self.key.store):
            record = self.files.record()
            if record is not None:
                self._check(record)
                return record.terms
            terms = priced(request.terms, request.count, self.key.secret.derive("rows", request.site, request.digest))
            self.others.check()
        return terms

    def open(self) -> BudgetTerms:
        """Return the terms, and bind the key to them and to the data unless it is bound.

        Raises:
            ConfigError: The key does not pay for the request.
        """
        terms = self.quote()
        digest = self.request.digest
        with explained(self.key.store):
            if self.files.record() is None:
                self.others.claim()
                fields = {**asdict(terms), "data": digest}
                self.files.create(TERMS, json.dumps(fields).encode())
            elif self.is_unbound:
                self.files.create(DATA, json.dumps(digest).encode())
            record = self.files.record()  # another replica may have been faster
            assert record is not None
            self._check(record)
        return record.terms

    def has_same_rows(self, other: SiteFiles) -> bool:
        """Return whether what another unbound account has spent must count as spent on this one's rows."""
        if other.site not in self.request.sites:
            return True  # nothing shows that its rows were other ones
        return other.later_digest() == self.request.digest

    def _check(self, record: Record) -> None:
        wanted = self.request.terms
        terms = record.terms
        if not terms.covers(wanted):
            what = f"The key pays for {terms}, and the run asks for {wanted}."
            raise refusal(what, advice=f"Keep those values. {NEW_KEY}")
        digest = record.digest or self.files.later_digest()
        if digest is None:
            is_same = abs(terms.rows - self.request.count) <= _FAR * terms.count_deviation
        else:
            is_same = digest == self.request.digest
        if not is_same:
            raise other_data()


def check_rows(key: Key, site: str, digest: str) -> None:
    """Refuse rows that are known not to be the key's, before they are tokenized."""
    files = SiteFiles(key.store, site)
    with explained(key.store):
        record = files.record()
        if record is None:
            return
        if (record.digest or files.later_digest()) not in (None, digest):
            raise other_data()


def priced(wanted: BudgetTerms, count: int, secret: Secret) -> BudgetTerms:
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


def _noised(count: int, terms: BudgetTerms, secret: Secret) -> int:
    noise = secret.derive("count", terms.count_deviation).gaussian(1, terms.count_deviation)
    return max(2, count + int(noise[0]))
