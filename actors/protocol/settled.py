"""How far the ledger of a running job may be compacted. Commits must stay while a rewind or a replica may need them."""

from __future__ import annotations

from collections import Counter

from actors.protocol.state import State


def settled_step(state: State, expects_more: bool = False) -> int:
    """Return the highest step that may become the floor now: all work before it is verified, and all replicas have it.

    A replica that is alone, or alone at its site, cannot be checked. Its work is trusted, as its snapshots are.

    Args:
        expects_more: Whether further replicas are starting, which will check the present ones.
    """
    if not state.takes_results or state.expected or not state.present:
        return state.floor
    members = state.members
    steps = [state.step, *(member.held for member in members.values())]
    if expects_more or len(members) > 1:
        steps += (since for name, since in state.unproven.items() if name in members)
    by_owner = Counter(member.owner for member in members.values())
    checked = {name for name, member in members.items() if expects_more or by_owner[member.owner] > 1}
    # A conviction also removes the work of replicas that the same device had before.
    devices = {device for name in checked for device in state.devices_of(name)}
    steps += (work.since for name, work in state.unchecked.items() if name in checked or devices & set(work.nodes))
    return max(state.floor, min(steps))
