"""The terms of a budget: the noise that it needs, and what steps spend of it (PRV accountant, Gopi et al. 2021)."""

from __future__ import annotations

import math
import warnings
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, NamedTuple

from zoray.errors import ConfigError
from zoray.ledger.header import Mechanisms, SampledSums
from zoray.plurals import in_steps
from zoray.privacy.rows import RowHashes

NEW_KEY = "`zoray keygen` makes a key for a new run, whose epsilon adds to this one's for rows that both read."

_LEAST_NOISE = 0.35
"""Lowest multiplier, below which the accountant is slow and imprecise. A budget that allows less is not used up."""

_MOST_NOISE = 1e4


class Phase(NamedTuple):
    """Consecutive steps whose samples have one expected size."""

    steps: range
    size: int


@dataclass(frozen=True)
class BudgetTerms:
    """What a key's budget pays for: one noised count of the rows, and `steps` noised sums.

    Attributes:
        batch_size: Expected size of the first Poisson sample.
        rows: The noised count.
        multiplier: Standard deviation of a sum's noise, in units of the clip norm.
        unit: The column whose values are counted, sampled and protected in place of rows.
        later_sizes: Ascending pairs of a step and the expected size from there on. All sums have one multiplier.
    """

    epsilon: float
    delta: float
    batch_size: int
    steps: int
    rows: int = 0
    multiplier: float = 0.0
    unit: str | None = None
    later_sizes: tuple[tuple[int, int], ...] = ()

    def __str__(self) -> str:
        sampled = f"units of {self.unit!r}" if self.unit else "rows"
        steps = ", then ".join(f"{in_steps(len(phase.steps))} of {phase.size}" for phase in self.phases)
        return f"{steps} {sampled} at epsilon {self.epsilon:g} and delta {self.delta:g}"

    @property
    def phases(self) -> list[Phase]:
        """Return all steps, by the size of their samples."""
        sizes = {0: self.batch_size, **dict(self.later_sizes)}
        ends = [*list(sizes)[1:], self.steps]
        return [Phase(range(first, end), sizes[first]) for first, end in zip(sizes, ends, strict=True)]

    def size_at(self, step: int) -> int:
        """Return the expected size of a step's sample."""
        return next((size for first, size in reversed(self.later_sizes) if first <= step), self.batch_size)

    def covers(self, wanted: BudgetTerms) -> bool:
        """Return whether a run's terms are these, or those of the same run with an earlier end."""
        names = ("epsilon", "delta", "unit", "batch_size")
        if any(getattr(wanted, name) != getattr(self, name) for name in names) or wanted.steps > self.steps:
            return False
        last = wanted.steps - 1  # its sample may be cut
        changes = [first for first, _ in (*self.later_sizes, *wanted.later_sizes) if first < last]
        is_same = all(wanted.size_at(step) == self.size_at(step) for step in changes)
        return is_same and wanted.size_at(last) <= self.size_at(last)

    @property
    def count_deviation(self) -> float:
        """Return the noise of the count, in rows. It takes about a hundredth of the budget."""
        return max(10.0, 40 / self.epsilon)

    @property
    def rate(self) -> float:
        """Return the highest probability that a step samples a row."""
        return self.rate_of(max(phase.size for phase in self.phases))

    def rate_of(self, size: int) -> float:
        """Return the probability that a sample of this expected size has a row."""
        return min(1.0, size / self.rows)

    @property
    def published(self) -> Mechanisms:
        """Return all that an accountant needs."""
        mechanisms = Mechanisms(
            noise_multiplier=self.multiplier,
            sampling_rate=self.rate,
            sums=self.steps,
            count=self.rows,
            count_deviation=self.count_deviation,
        )
        if self.later_sizes:
            mechanisms["schedule"] = [
                SampledSums(sampling_rate=self.rate_of(phase.size), sums=len(phase.steps)) for phase in self.phases
            ]
        return mechanisms

    @property
    def safe_delta(self) -> str:
        """Return a delta below a tenth of 1 / rows, as YAML."""
        return f"1.0e-{max(5, len(str(self.rows)) + 1)}"

    @property
    def warnings(self) -> list[str]:
        """Return a warning if the guarantee holds, but says little."""
        if self.delta * self.rows <= 0.1:
            return []
        return [
            f"privacy.delta {self.delta:g} is above a tenth of 1 / {self.rows:,}, the noised count. Such a guarantee "
            f"would allow one {'unit' if self.unit else 'row'} to be published in {self.delta * self.rows:.0%} of all "
            f"runs. With a new key, use {self.safe_delta}"
        ]


@dataclass(frozen=True)
class BudgetRequest:
    """What a run asks of a key.

    Attributes:
        terms: Its terms, without the count and the noise.
        site: The replica's site. A run without sites has one unnamed site, None.
        sites: All named sites of the run, sorted.
        digest: Digest of the rows and their units. It does not depend on their order or on the tokenizer.
        files: A hash of each file's rows.
        units: The values of `terms.unit`, if it is set.
        columns: The columns that `rows` are hashes of.
    """

    terms: BudgetTerms
    site: str | None
    sites: list[str]
    digest: str
    rows: RowHashes
    files: RowHashes
    units: RowHashes
    columns: list[str]

    @property
    def count(self) -> int:
        """Return the exact number of rows, or of units. It leaves the replica only with noise."""
        return len(self.units if self.terms.unit else self.rows)


def refusal(what: str, *, advice: str, where: str = "privacy.key") -> ConfigError:
    """Return an error that tells nothing of the rows, and so may leave a replica."""
    return ConfigError(what, where=where, advice=advice).free_of_data()


def accountant() -> Any:
    """Return a new accountant, or raise a `ConfigError` if Opacus is missing."""
    try:
        from opacus.accountants import PRVAccountant
    except ImportError as error:
        advice = "Install it on the machines of replicas: pip install 'zoray[privacy]'."
        raise refusal("Privacy needs opacus, which is not installed.", where="privacy", advice=advice) from error
    return PRVAccountant()


@cache
def spent(terms: BudgetTerms, sums: int, *others: tuple[BudgetTerms, int]) -> float:
    """Return an upper bound on the epsilon of the count and the first `sums` sums.

    Args:
        others: Further terms with their numbers of sums, which were released of the same rows.
    """
    history = accountant()
    for part, count in ((terms, sums), *others):
        history.history.append((part.count_deviation, 1.0, 1))
        for phase in part.phases:
            if made := len(range(phase.steps.start, min(phase.steps.stop, count))):
                history.history.append((part.multiplier, part.rate_of(phase.size), made))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of log(0) at a rate of 1, and of the RDP bound that sizes its grid
        return float(history.get_epsilon(terms.delta))


def calibrated(terms: BudgetTerms) -> BudgetTerms:
    """Return the terms with the least noise, to half a percent, with which all steps stay within epsilon."""

    def suffices(multiplier: float) -> bool:
        return spent(replace(terms, multiplier=multiplier), terms.steps) <= terms.epsilon

    # The search comes from above: with far too little noise, the accountant's grid does not fit into memory.
    high = max(2.0, 4 * terms.rate * math.sqrt(terms.steps) / terms.epsilon)
    while not suffices(high):
        high *= 2
        if high > _MOST_NOISE:
            what = f"No noise keeps {in_steps(terms.steps)} within epsilon {terms.epsilon:g}."
            raise refusal(what, where="privacy.epsilon", advice="Raise it, or lower max_steps.")
    factor = 1.5
    while factor > 1.003:
        if high / factor >= _LEAST_NOISE and suffices(high / factor):
            high /= factor
        else:
            factor = math.sqrt(factor)
    return replace(terms, multiplier=high)
