"""How a commit records which sites took part in it: one bit for each, behind the method's state."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from zoray._core.ledger.commits import Commit, make_commit

_BITS = 24
"""Bits of an integer that a float32 holds exactly."""


def with_attendance(commit: Commit, sites: Sequence[str], present: Collection[str]) -> Commit:
    """Return the commit with the bits of the sites that are present. `sites` has all, in the order of their names."""
    groups = (sites[first : first + _BITS] for first in range(0, len(sites), _BITS))
    masks = [float(sum(1 << bit for bit, site in enumerate(group) if site in present)) for group in groups]
    return make_commit(
        commit.step,
        commit.eta,
        commit.decay,
        commit.loss,
        commit.coefficients,
        commit.previous,
        (*commit.method_state, *masks),
        commit.sketches,
        commit.slopes,
    )


def attendance(commit: Commit, sites: Sequence[str]) -> list[str]:
    """Return the sites that took part in a commit."""
    masks = commit.method_state[len(own_state(commit.method_state, sites)) :]
    return [site for number, site in enumerate(sites) if int(masks[number // _BITS]) >> number % _BITS & 1]


def own_state(state: tuple[float, ...], sites: Sequence[str]) -> tuple[float, ...]:
    """Return the method's state without the sites' bits."""
    return state[: -math.ceil(len(sites) / _BITS)]
