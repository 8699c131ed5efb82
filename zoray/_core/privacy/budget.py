"""Charges each sum to a key, and records it there. `zoray._core.privacy.key` lists the files.

So no rollback, repair or copy of a run resets the count. A sum that is asked for again is sent as it was, for free.
"""

from __future__ import annotations

import math

from zoray._core.privacy.account import Account
from zoray._core.privacy.accounting import Terms, refusal, spent
from zoray._core.privacy.key import NEW_KEY, explained, make_key, named, of_site, read_key
from zoray._core.privacy.randomness import Secret
from zoray.errors import ConfigError

__all__ = ["Budget", "make_key", "read_key"]

_REPORTS = 16
"""Epsilon is computed so many times in a run, and rounded up in between."""


class Budget:
    """The budget of one key at one site.

    Args:
        digest: Digest of the tokenized training data. It leaves this object only through the key.

    Attributes:
        secret: Source of all samples and noise.

    Raises:
        ConfigError: The key does not pay for the account's request.
    """

    def __init__(self, account: Account, digest: str) -> None:
        self.account = account
        self._store = account.key.store
        self._site = account.request.site
        self._digest = digest
        self._charges: dict[bytes, int] = {}
        self.secret = self._secret_of(self._site)
        self.terms = account.open(self.secret)
        with explained(self._store):
            self._old_accounts = account.old_accounts() if account.is_old else {}
        self._spent_elsewhere: tuple[tuple[Terms, int], ...] = ()

    @property
    def warnings(self) -> list[str]:
        """Return what the user should know of the key. It has no exact fact of the data."""
        texts = self.terms.warnings
        if others := [site for site in self._old_accounts if site not in self.account.request.sites]:
            texts.append(
                f"release 0.3.0 has spent this key for {named(others)} too. For rows that several of these have read, "
                "their epsilons add up"
            )
        return texts

    def charge(self, name: str, at_least: int = 0) -> None:
        """Pay for the sum of this name, unless that was done.

        Args:
            at_least: A number of sums that are known to have been released before it.
        """
        own = name.encode()
        with explained(self._store):
            while len(self._charges) < self.terms.steps:
                number = len(self._charges)
                slot = of_site(self._site, f"charges/{number}")
                if (content := self._store.read(slot)) is not None:
                    self._charges[content if content not in self._charges else slot.encode()] = number
                elif own in self._charges:
                    break
                elif number < at_least:
                    what = f"The run has {at_least} steps, and its key records only {number}."
                    advice = "Give all replicas the key's one folder: not a copy on each machine, and no backup."
                    raise refusal(what, advice=advice)
                elif self._has_room(number + 1):
                    self._store.create(slot, own)
                else:
                    break
            # Another account may have charged at the same time.
            is_paid = own in self._charges and (self._has_room(len(self._charges)) or self.released(name) is not None)
        if not is_paid:
            raise self._exhausted()

    @property
    def epsilon(self) -> float:
        """Return an upper bound on what all runs of the key had spent at the last `charge`."""
        if self._spent_elsewhere:
            return spent(self.terms, len(self._charges), *self._spent_elsewhere)
        every = math.ceil(self.terms.steps / _REPORTS)
        return spent(self.terms, min(self.terms.steps, math.ceil(len(self._charges) / every) * every))

    def released(self, name: str) -> bytes | None:
        """Return the sum of this name, if a replica has computed it."""
        with explained(self._store):
            return self._store.read(of_site(self._site, f"sums/{name}"))

    def release(self, name: str, content: bytes) -> bytes:
        """Record a sum, and return the one that was recorded first. Two roundings with one noise would leak."""
        with explained(self._store):
            self._store.create(of_site(self._site, f"sums/{name}"), content)
        first = self.released(name)
        assert first is not None
        return first

    def _has_room(self, sums: int) -> bool:
        """Return whether the budget pays for these sums, beside what was spent on the rows under other names."""
        self._spent_elsewhere = tuple(
            (terms, len(self._store.names(of_site(site, "charges"))))
            for site, terms in self._old_accounts.items()
            if self.account.has_same_rows(site, terms, self._secret_of(site))
        )
        return not self._spent_elsewhere or spent(self.terms, sums, *self._spent_elsewhere) <= self.terms.epsilon

    def _exhausted(self) -> ConfigError:
        what = f"The privacy budget is spent: this key has paid for {self.terms}, in all its runs."
        if self._spent_elsewhere:
            what = (
                f"The privacy budget of {self.terms.epsilon:g} is spent: with what this key has released under other "
                f"names of sites, epsilon is {self.epsilon:.3g}."
            )
        return refusal(what, advice=f"`zoray export` gives the model so far. {NEW_KEY}")

    def _secret_of(self, site: str | None) -> Secret:
        return self.account.key.secret.derive(site, self._digest)
