"""The one table of what Zoray does otherwise than TRL on purpose. The preview, `init --from` and the manual print it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from zoray._core.schema import RunConfig


@dataclass(frozen=True)
class Difference:
    """One intended difference.

    Attributes:
        name: Name by which the comparison with TRL excuses a result.
        trl: What TRL does, as a sentence.
        zoray: What Zoray does, and the key that changes it, if there is one.
        applies: Function that returns whether a run is affected.
    """

    name: str
    trl: str
    zoray: str
    applies: Callable[[RunConfig], bool]

    def __str__(self) -> str:
        return f"{self.zoray} {self.trl}"


DIFFERENCES: tuple[Difference, ...] = ()


def differences_of(config: RunConfig) -> list[Difference]:
    """Return the entries that apply to a run."""
    return [difference for difference in DIFFERENCES if difference.applies(config)]
