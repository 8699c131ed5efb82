"""A device's record of the replicas that have failed on it: by a crash, a stall, an error, NaN or wrong weights.

A device is a GPU, or a machine for all else (`roster`).

The record has a short memory and a long one:

- *Failures* in a row slow the restarts down, whatever their cause. A replica that works for ten seconds clears them.
- *Faults* leave the device out. A failure is a fault only if the run has made a step since the device's last fault,
  so work that fails everywhere bans nobody. A replica that works for half an hour clears them.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

_FIRST_DELAY = 1.0
_LONGEST_DELAY = 60.0
"""Seconds of backoff after the second failure in a row, and at most. Each further failure doubles them."""

_FIRST_BAN = 300.0
_LONGEST_BAN = 6 * 3600.0
"""Seconds for which a device is left out at first, and at most. Each further fault doubles them."""

_TOO_MANY = 3
"""Number of faults that leave a device out, and of failures in a row from which the run asks for another."""

_FAILURES_CLEARED_AFTER = 10.0
_FAULTS_CLEARED_AFTER = 1800.0


@dataclass(frozen=True, slots=True)
class FailingMachine:
    """The record of one device.

    Attributes:
        retry_at: Time before which no replica is started there.
        left_out_until: End of the time in which it gets a replica only if the run has no other, or None.
        counted_at: Value of `Membership.steps` at its last fault.
        has_hung: Whether its last failure was a stall.
    """

    failures: int
    retry_at: float
    faults: int = 0
    left_out_until: float | None = None
    counted_at: int = -1
    has_hung: bool = False

    @property
    def keeps_failing(self) -> bool:
        return self.failures >= _TOO_MANY

    @property
    def outlasts_its_node(self) -> bool:
        """Return whether it is kept while Ray lacks the device. A single fault may be the preemption itself."""
        return self.faults > 1

    @property
    def ban(self) -> float:
        """Return the seconds for which its faults leave it out, or 0 if they are too few."""
        return _doubled(_FIRST_BAN, self.faults - _TOO_MANY, _LONGEST_BAN)

    def with_failure(self, now: float, steps: int, counts_twice: bool) -> FailingMachine:
        """Return the record after a failure. Wrong numbers that other replicas have proven count twice, for example."""
        delay = _doubled(_FIRST_DELAY, self.failures - 1, _LONGEST_DELAY)
        faults = self.faults + (2 if counts_twice else steps != self.counted_at)
        return replace(self, failures=self.failures + 1, retry_at=now + delay, faults=faults, counted_at=steps)

    def aged(self, now: float, worked: float) -> FailingMachine | None:
        """Return what is left of the record, once a replica since its last failure has worked for some seconds."""
        if worked >= _FAULTS_CLEARED_AFTER:
            return None
        record = replace(self, failures=0) if self.failures and worked >= _FAILURES_CLEARED_AFTER else self
        is_over = self.left_out_until is not None and now >= self.left_out_until
        return replace(record, left_out_until=None) if is_over else record

    def restarted(self, now: float) -> FailingMachine:
        """Return the record for the next coordinator. That has another clock, so a ban begins anew."""
        until = None if self.left_out_until is None else now + self.ban
        return replace(self, retry_at=now, left_out_until=until, counted_at=-1)


def _doubled(first: float, times: int, most: float) -> float:
    return 0.0 if times < 0 else min(first * 2.0 ** min(times, 30), most)


@dataclass(frozen=True, slots=True)
class Avoid:
    """Start no more replicas on these devices (`roster`): they have sent wrong slopes."""

    nodes: tuple[str, ...]
