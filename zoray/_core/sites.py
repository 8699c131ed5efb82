"""A step over several sites. Each runs all passes on its own data, along the same directions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from zoray._core.ledger.attendance import own_state, with_attendance
from zoray._core.methods.base import State, total
from zoray._core.methods.probes import StepUpdate
from zoray._core.records import PassResult, Step
from zoray._core.schema import RunConfig


class _OneSite(Protocol):
    """What `Sites` needs of a `Committer`."""

    @property
    def passes(self) -> list[range]: ...
    def runs_alone(self, part: int) -> bool: ...
    def defect(self, part: int, result: PassResult) -> str | None: ...
    def commit(self, step: Step, results: Sequence[PassResult], shares: Sequence[float]) -> StepUpdate: ...


@dataclass(frozen=True)
class Sites:
    """The `Committer` of a run with sites.

    Attributes:
        weights: Relative weight of each site, in the order of their names and of their passes.
    """

    committer: _OneSite
    weights: Mapping[str, float]

    @property
    def passes(self) -> list[range]:
        """Return the passes, once for each site."""
        return self.committer.passes * len(self.weights)

    @property
    def owners(self) -> tuple[str, ...]:
        """Return the site of each pass."""
        return tuple(site for site in self.weights for _ in self.committer.passes)

    def runs_alone(self, part: int) -> bool:
        """Return whether the processes of a sharded replica cannot run a pass beside another."""
        return self.committer.runs_alone(part % len(self.committer.passes))

    def defect(self, part: int, result: PassResult) -> str | None:
        """Describe what is malformed in the message of a pass, or return None."""
        return self.committer.defect(part % len(self.committer.passes), result)

    def decide(
        self,
        step: int,
        results: Sequence[PassResult | None],
        *,
        learning_rate: float,
        previous: bytes,
        weight_decay: float = 0.0,
        state: State = (),
    ) -> StepUpdate:
        """Commit the weighted results of the sites that took part. The passes of the others are None."""
        sites = list(self.weights)
        present = list(dict.fromkeys(site for site, result in zip(self.owners, results, strict=True) if result))
        whole = total([self.weights[site] for site in present])
        shares = [self.weights[site] / whole for site in present]
        known = Step(step, learning_rate, weight_decay, previous, own_state(state, sites))
        update = self.committer.commit(known, list(filter(None, results)), shares)
        return replace(update, commit=with_attendance(update.commit, sites, present))


def site_configs(config: RunConfig) -> list[RunConfig]:
    """Return the configuration of each site's replicas, or the one of a run or a site with one data set."""
    return [config.at_site(site) for site in config.sites] if config.sites and not config.site else [config]


def site_weights(config: RunConfig, rows: Sequence[int]) -> dict[str, float]:
    """Return the weight of each site, from its number of training examples. It is empty with one data set."""
    if not config.sites or config.site:
        return {}
    return {name: site.weight or max(1, size) for (name, site), size in zip(config.sites.items(), rows, strict=True)}
