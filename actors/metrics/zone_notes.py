"""Words for the room in each zone, and for what a replica costs that spans zones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from actors.membership.room import Room
from actors.membership.roster import Membership
from actors.metrics.status import Progress
from zoray.schema import RunConfig
from zoray.step.loading.shapes import BYTES_PER_NUMBER


def describe_free_places(members: Membership, now: float) -> str:
    """Return the end of a sentence on what a replica needs: that it be in one zone, and what each zone has."""
    free: Counter[str] = Counter({view.zone: 0 for view in members.nodes if view.zone})
    for owner in members.unfilled():
        free.update(Room(members, owner, now, members.unusable).by_zone)
    places = ", ".join(f"{count} in {zone or 'no known zone'}" for zone, count in sorted(free.items()))
    return f" in one zone (of a replica's {members.shards} shards, there is room for {places})"


def describe_spanning(config: RunConfig, zones: Sequence[str], progress: Progress) -> str:
    """Return the warning about a replica in these zones. Its text has no number that changes."""
    if config.memory.rules.runs_jointly:
        traffic = "the activations of every pass"
    else:
        size = (config.memory.shards - 1) * progress.weights * BYTES_PER_NUMBER[config.dtype]
        traffic = f"up to {size / 1e9:.3g} GB of weights in each sweep over the model, of which a step has one or more"
    return (
        f"no zone has room for a whole replica, so one spans {' and '.join(zones)}. That is slower, and clouds bill 1 "
        f"to 2 US cents for each GB between zones: its shards exchange {traffic}. Add a machine in one of these zones, "
        "and the replica moves there"
    )
