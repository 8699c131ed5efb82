"""The verdict on a result of Zoray: it equals TRL's, is refused, or differs just as the table of differences says."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from os.path import commonprefix
from typing import Any

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis.strategies import SearchStrategy

from zoray.errors import ZorayError
from zoray.run_file.differences import differences_of
from zoray.schema import RunConfig


class Unexplained(AssertionError):
    """Zoray's result is not TRL's, and the table does not say so."""


@dataclass(frozen=True)
class Verdict:
    """The outcome of one comparison. With neither attribute, the results are equal.

    Attributes:
        differences: Names of the entries that it takes to get from TRL's result to Zoray's.
        refusal: The error with which Zoray has refused the input.
    """

    differences: frozenset[str] = frozenset()
    refusal: ZorayError | None = None


def judge[T](
    config: RunConfig,
    ours: T | ZorayError,
    theirs: T,
    stated: Mapping[str, Callable[[T], T]] | None = None,
    restated: Iterable[str] = (),
    about: Any = None,
) -> Verdict:
    """Compare two results. An entry of the table excuses nothing by itself: it must turn TRL's result into Zoray's.

    Args:
        ours: Zoray's result, or its refusal.
        theirs: TRL's result.
        stated: By the name of an entry, a function that changes TRL's result as the entry says. They are applied in
            their order until the results are equal.
        restated: Names of the entries by which TRL's input has been changed already.
        about: The input, for the failure's message.

    Raises:
        Unexplained: The results differ in another way, or by an entry that does not apply to the run.
    """
    if isinstance(ours, ZorayError):
        return Verdict(refusal=ours)
    used = set(restated)
    expected = theirs
    for name, change in (stated or {}).items():
        if expected != ours and (changed := change(expected)) != expected:
            used.add(name)
            expected = changed
    if expected != ours:
        start = max(0, len(commonprefix([str(ours), str(expected)])) - 200)  # noqa: RUF071 (no paths)
        both = f"Zoray:    {str(ours)[start:]}\nexpected: {str(expected)[start:]}"
        raise Unexplained(f"input:    {about}\n{both}\nafter:    {sorted(used)}")
    if unlisted := used - {difference.name for difference in differences_of(config)}:
        raise Unexplained(f"The table does not have {sorted(unlisted)} for this run. input: {about}")
    return Verdict(frozenset(used))


def require_mostly_equal(verdicts: Sequence[Verdict], apart_from: Iterable[str] = ()) -> None:
    """Fail unless over half of the results are equal, apart from the differences that all of their kind have."""
    usual = set(apart_from)
    others = [verdict for verdict in verdicts if verdict.refusal or verdict.differences - usual]
    causes = [str(verdict.refusal or sorted(verdict.differences - usual)) for verdict in others]
    assert 2 * len(others) < len(verdicts), f"{len(others)} of {len(verdicts)} results are not equal: {causes}"


def drawn[T](strategy: SearchStrategy[T], count: int, first_seed: int = 0) -> list[T]:
    """Return examples of a strategy, the same in every run. A trainer takes long to start, so it gets all at once."""
    examples: list[T] = []
    # Hypothesis begins with the simplest example, and after ten it varies earlier ones. Both would skew the shares.
    options = settings(max_examples=10, database=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    for number in range(first_seed, first_seed + count):
        if len(examples) < count:
            examples += _sample(strategy, options, number)[1:]
    return examples[:count]


def _sample[T](strategy: SearchStrategy[T], options: settings, number: int) -> list[T]:
    examples = []

    @seed(number)
    @options
    @given(strategy)
    def collect(example: T) -> None:
        examples.append(example)

    collect()
    return examples
