"""Sites that are away: a step waits for them, and after `site_timeout` goes on without them.

A site is away while it has no replica that replies. It takes part in a step with all of its passes or with none, so the
ledger depends on which sites took part, and on nothing else.
"""

from __future__ import annotations

from zoray._core.protocol.assign import is_open, release
from zoray._core.protocol.messages import Action, Warn
from zoray._core.protocol.replica_names import site_of
from zoray._core.protocol.state import State

_SAID_AFTER = 10.0
"""Seconds of waiting before the log says so. The status does at once."""


def follow_sites(state: State, now: float, actions: list[Action]) -> None:
    """Note which sites are away, and fit the step's work to that."""
    present = {member.site for member in state.members.values() if not member.misses}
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
            limit = "site_timeout would limit that" if timeout is None else f"at most {timeout:g} s"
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
    """Take a site's passes out of the step unless all of them are done, and likewise its evaluation."""
    for name in [name for name in state.members if site_of(name) == site]:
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
