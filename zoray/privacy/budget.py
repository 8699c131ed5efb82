"""Charges each sum to a key, and records it there. `zoray.privacy.site_budgets` lists the files.

So no rollback, repair or copy of a run resets the count. A sum that is asked for again is sent as it was, for free.

The budget has one slot for each step of its terms. A slot pays for any sum whose sample is no larger than that step's,
so rollbacks and steps that a site has missed need no order.
"""

from __future__ import annotations

import math

from zoray.errors import ConfigError
from zoray.plurals import in_steps
from zoray.privacy.account import Account
from zoray.privacy.accounting import NEW_KEY, BudgetTerms, refusal, spent
from zoray.privacy.key import explained
from zoray.privacy.site_budgets import SUMS, SiteFiles, unbound_accounts

_REPORTS = 16
"""Number of times that epsilon is computed in a run. In between it is rounded up."""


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
        self._files = account.files
        self._charged: set[bytes] = set()
        self.secret = account.key.secret.derive(account.request.site, digest)
        self.terms = account.open()
        self._free = self.terms.phases  # the slots of each that are not known to be used
        self._reach = 0  # number of slots up to the last used one
        with explained(self._store):
            self._unbound_accounts = unbound_accounts(self._store, account.request.site) if account.is_unbound else {}
        self._spent_elsewhere: tuple[tuple[BudgetTerms, int], ...] = ()

    @property
    def warnings(self) -> list[str]:
        """Return what the user should know of the key. It has no exact fact of the data."""
        return self.terms.warnings + self.account.others.warnings(self._unbound_accounts)

    def charge(self, name: str, at_least: int = 0, size: int | None = None) -> None:
        """Pay for the sum of this name, unless that was done.

        Args:
            at_least: A number of sums that are known to have been released before it.
            size: Expected size of its sample. Default: that of the first step.
        """
        own = name.encode()
        with explained(self._store):
            charges = self._read_charges()
            while own not in self._charged:
                if charges < min(at_least, self.terms.steps):
                    what = f"The run has {in_steps(at_least)}, and its key records only {charges}."
                    advice = "Give all replicas the key's one folder: not a copy on each machine, and no backup."
                    raise refusal(what, advice=advice)
                slot = self._free_slot(size or self.terms.batch_size)
                if slot is None or not self._has_room(max(self._reach, slot + 1)):
                    break
                self._files.create(f"charges/{slot}", own)
                charges = self._read_charges()
            # Another account may have charged at the same time.
            is_paid = own in self._charged and (self._has_room(self._reach) or self.released(name) is not None)
        if not is_paid:
            raise self._exhausted()

    @property
    def epsilon(self) -> float:
        """Return an upper bound on what all runs of the key had spent at the last `charge`."""
        if self._spent_elsewhere:
            return spent(self.terms, self._reach, *self._spent_elsewhere)
        every = math.ceil(self.terms.steps / _REPORTS)
        return spent(self.terms, min(self.terms.steps, math.ceil(self._reach / every) * every))

    def released(self, name: str) -> bytes | None:
        """Return the sum of this name, if a replica has computed it."""
        with explained(self._store):
            return self._files.read(f"{SUMS}/{name}")

    def release(self, name: str, content: bytes) -> bytes:
        """Record a sum, and return the one that was recorded first. Two roundings with one noise would leak."""
        with explained(self._store):
            self._files.create(f"{SUMS}/{name}", content)
        first = self.released(name)
        assert first is not None
        return first

    def _read_charges(self) -> int:
        """Take in the charges that replicas have made. Return the number of all."""
        for number, phase in enumerate(self._free):
            for slot in phase.steps:
                content = self._files.read(f"charges/{slot}")
                if content is None:
                    break
                self._charged.add(content)
                self._free[number] = phase._replace(steps=range(slot + 1, phase.steps.stop))
                self._reach = max(self._reach, slot + 1)
        return self.terms.steps - sum(len(phase.steps) for phase in self._free)

    def _free_slot(self, size: int) -> int | None:
        """Return the cheapest slot that pays for a sample of this size. Replicas that share a sum find the same."""
        fitting = [phase for phase in self._free if phase.steps and phase.size >= size]
        return min(fitting, key=lambda phase: phase.size).steps.start if fitting else None

    def _has_room(self, sums: int) -> bool:
        """Return whether the budget pays for these sums, beside what was spent on the rows under other names."""
        accounts = [(SiteFiles(self._store, site), terms) for site, terms in self._unbound_accounts.items()]
        self._spent_elsewhere = tuple(
            (terms, len(self._store.names(files.path("charges"))))
            for files, terms in accounts
            if self.account.has_same_rows(files)
        )
        return not self._spent_elsewhere or spent(self.terms, sums, *self._spent_elsewhere) <= self.terms.epsilon

    def _exhausted(self) -> ConfigError:
        what = f"The privacy budget is spent: this key has paid for {self.terms}, in all its runs."
        if any(phase.steps for phase in self._free):
            what += " What is left pays only for smaller samples."
        if self._spent_elsewhere:
            what = (
                f"The privacy budget of {self.terms.epsilon:g} is spent: with what this key has released under other "
                f"names of sites, epsilon is {self.epsilon:.3g}."
            )
        return refusal(what, advice=f"`zoray export` gives the model so far. {NEW_KEY}")
