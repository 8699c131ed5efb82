"""Federated training on the data of several sites. Each site runs all passes on its own data, with the same directions.

To the protocol, a site is an owner of items and replicas. A site is *away* while none of its replicas replies. A step
waits for it, and after `site_timeout` goes on without it.

A site takes part in a step with all of its passes or with none. So timing affects the ledger only through the
*attendance*, the set of sites that took part. A commit records it as one bit for each site, appended to `method_state`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Protocol

from actors.protocol.assign import is_open, release
from actors.protocol.messages import Action, Warn
from actors.protocol.settings import Commits, Settings
from actors.protocol.state import State
from zoray.ledger.commits import Commit, make_commit
from zoray.ledger.header import Header
from zoray.schema import RunConfig
from zoray.schema.plan import Extent
from zoray.spsa.methods.base import total
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.records import Kind, PassResult, Step

_SAID_AFTER = 10.0
"""Seconds of waiting for a site before the log has a warning. The status shows the wait at once."""

_BITS = 24
"""Bits of an integer that a float32 holds exactly."""


class _OneSite(Commits, Protocol):
    """What `Sites` needs of a `Committer`."""

    def at(self, extent: Extent) -> _OneSite: ...

    def add_early(self, results: Sequence[PassResult | None], shares: Sequence[float] = ()) -> None: ...

    def commit(self, step: Step, results: Sequence[PassResult | None], shares: Sequence[float] = ()) -> StepUpdate: ...


@dataclass(frozen=True)
class Sites:
    """The `Committer` of a run with sites.

    Attributes:
        weights: Relative weight of each site, in the order of their names and of their passes.
    """

    committer: _OneSite
    weights: Mapping[str, float]

    def at(self, extent: Extent) -> Sites:
        """Return the committer of a step in which each site has this extent."""
        return replace(self, committer=self.committer.at(extent))

    @cached_property
    def passes(self) -> list[range]:
        """Return the passes, once for each site."""
        return self.committer.passes * len(self.weights)

    @cached_property
    def owners(self) -> tuple[str, ...]:
        """Return the site of each pass."""
        return tuple(site for site in self.weights for _ in self.committer.passes)

    def runs_alone(self, part: int) -> bool:
        return self.committer.runs_alone(part % len(self.committer.passes))

    def defect(self, part: int, result: PassResult) -> str | None:
        return self.committer.defect(part % len(self.committer.passes), result)

    @property
    def adds_early(self) -> bool:
        return self.committer.adds_early

    def add_early(self, results: Sequence[PassResult | None]) -> None:
        """Begin the sum, with the sites weighted as they will be unless one leaves or comes back."""
        self.committer.add_early(results, list(self._shares(results).values()))

    def commit(self, step: Step, results: Sequence[PassResult | None]) -> StepUpdate:
        """Commit the weighted results of the sites that took part. The passes of the others are None."""
        sites = list(self.weights)
        shares = self._shares(results)
        update = self.committer.commit(step._replace(state=own_state(step.state, sites)), results, [*shares.values()])
        return replace(update, commit=with_attendance(update.commit, sites, shares))

    def _shares(self, results: Sequence[PassResult | None]) -> dict[str, float]:
        """Return the weight of each site that takes part, normalized to a sum of 1."""
        present = dict.fromkeys(site for site, result in zip(self.owners, results, strict=True) if result)
        whole = total([self.weights[site] for site in present])
        return {site: self.weights[site] / whole for site in present}


def site_weights(config: RunConfig, rows: Sequence[int]) -> dict[str, float]:
    """Return the weight of each site, from its number of training examples. It is empty with one data set."""
    if not config.sites or config.site:
        return {}
    return {name: site.weight or max(1, size) for (name, site), size in zip(config.sites.items(), rows, strict=True)}


def site_columns(header: Header) -> dict[str, Callable[[Commit], list[str]]]:
    """Return the columns that sites add to `zoray ledger`, each with the function that reads it from a commit."""
    sites = sorted(header.get("sites", ()))
    return {"sites": partial(attendance, sites=sites)} if sites else {}


def with_sites(settings: Settings, committer: _OneSite, config: RunConfig, header: Header) -> Settings:
    """Return the state machine's settings, with the run's sites as the owners of its passes and evaluations."""
    if not config.sites:
        return settings
    sites = Sites(committer, site_weights(config, [header["sites"][name]["rows"] for name in config.sites]))
    evaluating = tuple(name for name, site in config.sites.items() if site.eval)
    return replace(
        settings,
        committer=sites,
        eval_batches=len(evaluating),
        eval_unit="sites",
        sites=tuple(sites.weights),
        site_timeout=config.site_timeout,
        owners={Kind.PASS: sites.owners, Kind.EVAL: evaluating},
        attend=follow_sites,
    )


def follow_sites(state: State, now: float, actions: list[Action]) -> None:
    """Note which sites are away. Leave their work out after `site_timeout`, and put it back when they return."""
    present = {member.owner for member in state.members.values() if member.status.is_sound}
    if not present:
        # After a rollback or an outage all sites come back together, and the first must not go on alone.
        state.away = dict.fromkeys(state.settings.sites, now)
        return
    timeout = state.settings.site_timeout
    for site in state.settings.sites:
        if site in present:
            _take_back(state, site, actions)
            continue
        waited = now - state.away.setdefault(site, now)
        if timeout is not None and waited >= timeout:
            _say(state, site, f"site {site} has been away for {timeout:g} s, so steps go on without it", actions)
            _leave_out(state, site, actions)
        elif waited >= _SAID_AFTER and site not in state.said:
            limit = "set site_timeout to limit the wait" if timeout is None else f"at most {timeout:g} s"
            _say(state, site, f"waiting for site {site}, which has no replica that replies ({limit})", actions)


def awaited_sites(state: State) -> list[str]:
    """Return the sites that are away, and that the step waits for."""
    if not state.away:
        return []
    return sorted(state.away.keys() & {state.settings.owner(item) for item in state.work if is_open(state, item)})


def _say(state: State, site: str, text: str, actions: list[Action]) -> None:
    if state.said.get(site) != text:
        state.said[site] = text
        actions.append(Warn(f"step {state.step}: {text}"))


def _leave_out(state: State, site: str, actions: list[Action]) -> None:
    """Release a site's replicas. Take its passes out of the step unless all are done, and likewise its evaluation."""
    for name in [name for name, member in state.present.items() if member.owner == site]:
        release(state, name, "it has not replied within site_timeout", actions, fault=True)
    own = [item for item in state.work if state.settings.owner(item) == site]
    unfinished = {item.kind for item in own if is_open(state, item)}
    items = {item for item in own if item.kind in unfinished}
    state.left_out |= items
    state.work -= items
    state.queue = tuple(item for item in state.queue if item not in items)
    for item in items:
        state.results.pop(item, None)
        state.votes.pop(item, None)


def _take_back(state: State, site: str, actions: list[Action]) -> None:
    if state.away.pop(site, None) is None:
        return
    if state.said.pop(site, None):
        actions.append(Warn(f"step {state.step}: site {site} is back"))
    items = {item for item in state.left_out if state.settings.owner(item) == site}
    state.left_out -= items
    state.work |= items
    state.queue += tuple(sorted(items))


def with_attendance(commit: Commit, sites: Sequence[str], present: Collection[str]) -> Commit:
    """Return the commit with a bit set for each site in `present`. `sites` has all sites, sorted by name."""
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
        commit.pace,
    )


def attendance(commit: Commit, sites: Sequence[str]) -> list[str]:
    """Return the sites that took part in a commit."""
    masks = commit.method_state[len(own_state(commit.method_state, sites)) :]
    return [site for number, site in enumerate(sites) if int(masks[number // _BITS]) >> number % _BITS & 1]


def own_state(state: tuple[float, ...], sites: Sequence[str]) -> tuple[float, ...]:
    """Return the method's state without the sites' bits."""
    return state[: -math.ceil(len(sites) / _BITS)]
