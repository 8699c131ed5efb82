"""Binds a key to one budget, one site and one data set at its first use, and refuses a run that asks for others."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

from zoray._core.privacy.accounting import NEW_KEY, BudgetRequest, BudgetTerms, calibrated, refusal
from zoray._core.privacy.key import Key, explained
from zoray._core.privacy.randomness import Secret
from zoray._core.privacy.site_budgets import DATA, TERMS, OtherSites, Record, SiteFiles, other_data

_FAR = 8
"""Most standard deviations between a noised count and the true one."""


class Account:
    """The terms of a key at one site. Only `open` writes anything.

    Attributes:
        is_old: Whether release 0.3.0 has opened it.
        has_old_run: Whether the run may be from that release too. Such a run goes on as it was.
        has_old_names: Whether release 0.4.0 or an earlier one has opened it. Its runs keep their names of the data.
    """

    def __init__(self, key: Key, request: BudgetRequest) -> None:
        self.key = key
        self.request = request
        self.files = SiteFiles(key.store, request.site)
        self.others = OtherSites(key.store, request, share_key=key.site is None)
        with explained(key.store):
            record = self.files.record()
        self.is_old = record is not None and record.digest is None
        self.has_old_run = self.is_old and request.has_old_rules
        self.has_old_names = record is not None and record.has_old_names

    def secret_of(self, site: str | None, tokens: str) -> Secret:
        """Return a site's secret for the tokenized data whose digest is `tokens`."""
        return self.key.secret.derive(site, tokens)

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

    def open(self, secret: Secret) -> BudgetTerms:
        """Return the terms, and bind the key to them and to the data unless it is bound.

        Raises:
            ConfigError: The key does not pay for the request.
        """
        terms = self.quote()
        digest = self.request.digest
        with explained(self.key.store):
            if self.files.record() is None:
                self.others.claim()
                fields = {**asdict(terms), "data": digest, "old_names": False}
                self.files.create(TERMS, json.dumps(fields).encode())
            elif self.is_old and (not self.has_old_run or self._counted(terms, secret)):
                self.files.create(DATA, json.dumps(digest).encode())
            record = self.files.record()  # another replica may have been faster
            assert record is not None
            self._check(record)
        return record.terms

    def has_same_rows(self, other: SiteFiles, terms: BudgetTerms, tokens: str) -> bool:
        """Return whether what another account of release 0.3.0 has spent must count as spent on this one's rows."""
        is_of_this_run = other.site in self.request.sites
        if not is_of_this_run and not self.has_old_run:
            return True  # nothing shows that its rows were other ones
        if (digest := other.old_digest()) is not None:
            return digest == self.request.digest
        # Other data of that size give the same count once in about 35 times, and a run's sites are often equally large.
        return not is_of_this_run and self._counted(terms, self.secret_of(other.site, tokens))

    def _check(self, record: Record) -> None:
        wanted = self.request.terms
        terms = record.terms
        if not terms.covers(wanted):
            what = f"The key pays for {terms}, and the run asks for {wanted}."
            raise refusal(what, advice=f"Keep those values. {NEW_KEY}")
        if self.has_old_run:
            return  # release 0.3.0 let runs on different data share a key's charges
        digest = record.digest or self.files.old_digest()
        if digest is None:
            is_same = abs(terms.rows - self.request.count) <= _FAR * terms.count_deviation
        else:
            is_same = digest == self.request.digest
        if not is_same:
            raise other_data()

    def _counted(self, terms: BudgetTerms, secret: Secret) -> bool:
        """Return whether release 0.3.0 would have made these terms' count of the request's data."""
        return terms.rows == _noised(self.request.count, terms, secret)


def check_rows(key: Key, site: str, digest: str, has_old_rules: bool) -> None:
    """Refuse rows that are known not to be the key's, before they are tokenized. Arguments: see `BudgetRequest`."""
    files = SiteFiles(key.store, site)
    with explained(key.store):
        record = files.record()
        if record is None or (record.digest is None and has_old_rules):
            return
        if (record.digest or files.old_digest()) not in (None, digest):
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
