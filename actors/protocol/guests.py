"""How far a run trusts its guests: machines outside its Ray cluster. A guest may be anybody, and may go at any time.

The *trusted* replicas are those of the lead, the job that has the coordinator. A step waits for a guest only if no
trusted replica can do the work, and nothing that a guest sends can end the run. Apart from that, a guest's replica
differs only by its long round trip.

A stuck replica of a guest is noticed up to 30 s later than one in the cluster. A new lead does not know which replicas
had passed their checks.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from actors.membership.names import replica_guest
from actors.protocol.member import THROUGH_RAY, THROUGH_STORE, Member, RoundTrip
from actors.protocol.state import State
from zoray.ledger.store.lock import Term
from zoray.schema import RunConfig
from zoray.schema.sites import guest_sites
from zoray.step.records import Kind, PassResult


def left_to_guests(config: RunConfig, term: Term) -> frozenset[str]:
    """Return the owners whose replicas only guests start.

    If a guest leads the run, these are all owners: that guest goes on starting its replicas as any guest does.
    """
    return frozenset(config.sites or ("",)) if term.guest else guest_sites(config.sites)


def round_trip_of(name: str) -> RoundTrip:
    """Return how a replica is reached."""
    return THROUGH_STORE if replica_guest(name) else THROUGH_RAY


def trusted(names: Iterable[str]) -> list[str]:
    """Return those of the replicas that are the lead's own, and not a guest's."""
    return [name for name in names if not replica_guest(name)]


def may_end_run(name: str) -> bool:
    """Return whether a replica's errors and wrong digests can end the run. Otherwise they end only the replica."""
    return not replica_guest(name)


def awaited(members: Mapping[str, Member]) -> dict[str, Member]:
    """Return the replicas whose digests a snapshot waits for: the lead's own, or all if it has none."""
    return {name: members[name] for name in trusted(members) or members}


def has_trusted_digest(members: Mapping[str, Member], digests: Mapping[str, int]) -> bool:
    """Return whether one of the lead's own replicas has given its digest, or the lead has none."""
    return bool(trusted(digests)) or not trusted(members)


def has_stand_in(members: Mapping[str, Member], name: str, owner: str) -> bool:
    """Return whether a replica is a guest's, and one of the lead's own can run an owner's items in its place."""
    if not replica_guest(name):
        return False
    return any(owner in ("", member.owner) and not replica_guest(other) for other, member in members.items())


def is_believed(state: State, name: str, now: float) -> bool:
    """Return whether it counts if a replica says that it advances. A guest could keep a run from ending that way.

    So the word of a late guest does not count while the run has other replicas, and waits only for checks, digests or
    a snapshot.
    """
    member = state.members.get(name)
    if member is None or not replica_guest(name) or len(state.present) < 2 or now - member.since <= member.timeout:
        return True
    return any(item.kind is not Kind.SNAPSHOT for item in state.work - state.results.keys())


def guest_sent_nonfinite_metrics(name: str, result: PassResult) -> bool:
    """Return whether a guest has sent metrics that are not finite. They would spoil the run's reports."""
    return bool(replica_guest(name)) and not all(map(math.isfinite, (*result.statistics, result.epsilon or 0.0)))
