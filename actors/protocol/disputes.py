"""Results of a pass that differ, where no two machines agree on one. Nobody knows who is wrong, so nobody is believed.

Such a pass is *contested* while the run looks for a third result. Without one, it becomes a *dispute*: its replicas are
replaced, and their unchecked steps are computed again. That repairs a fault of one process, such as a flipped bit in a
frozen weight. If one of their devices is soon in a dispute again, the fault is a device's, and the run ends.

Like replicas must have the same bits, so a *slight* difference between them is a dispute too. It ends no run. Only if
their successors differ slightly on that pass again are their kernels taken not to be deterministic.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable

from actors.membership.names import replica_owner
from actors.membership.roster import guest_machine
from actors.protocol.assign import await_rewind, discard_results, release, request_rewind
from actors.protocol.messages import Action, Finish, Item, Warn
from actors.protocol.pairing import authors, independence, voters
from actors.protocol.state import Dispute, State
from actors.protocol.suspects import expected_back

_SETTLED_AFTER = 20
"""Good checks of a device after which its dispute is forgotten. Rare outliers of honest kernels then end no run."""

_GUEST_RETURN = 30.0
"""Seconds in which a guest is expected to bring a new replica. Until then, the run does not know of that."""


def awaits_third(state: State, item: Item, now: float) -> bool:
    """Return whether a replica that is starting, or briefly silent, may still decide a contested pass."""
    absent = {*state.expected, *expected_back(state, now)}.difference(state.contested[item])
    return state.settings.owner(item) in state.starting.union(map(replica_owner, absent))


def awaits_partner(state: State, now: float) -> bool:
    """Return whether the step waits for a second replica after a dispute.

    The first successor may be on the faulty device. Alone, it would pass the disputed step, or end the run, unchecked.
    """
    if not state.disputes or state.stopping:
        return False
    if not (state.may_be_last or any(one.item.step == state.step for one in state.disputes.values())):
        return False
    independent = independence(state)
    disputed = filter(state.is_disputed, authors(state))
    alone = {replica_owner(name) for name in disputed if not any(independent(name, other) for other in state.present)}
    has_guest = any(device.startswith(guest_machine("")) for device in state.disputes)
    return bool(alone & state.starting or (alone and has_guest and now - state.opened < _GUEST_RETURN))


def note_agreement(state: State, names: Iterable[str]) -> None:
    """Count a good check of some replicas toward the end of their devices' disputes."""
    for device in state.disputes.keys() & {device for name in names for device in state.devices_of(name)}:
        earlier = state.disputes.pop(device)
        if earlier.good_checks + 1 < _SETTLED_AFTER:
            state.disputes[device] = earlier._replace(good_checks=earlier.good_checks + 1)


def dispute(state: State, actions: list[Action]) -> None:
    """Replace the replicas of the contested passes, and rewind their unchecked steps. The second time, end the run."""
    _excuse_kernels(state, actions)
    if not (contested := dict(state.contested)):
        return
    item = min(contested)
    names = sorted({name for names in contested.values() for name in names})
    is_slight = contested.keys() <= state.slight.keys()
    is_again = any(map(state.is_disputed, names)) and not is_slight
    who = " and ".join(f"{name} on {', '.join(state.devices_of(name))}" for name in names)
    state.count("undecided")
    for other, own in contested.items():
        devices = tuple(sorted({device for name in own for device in state.devices_of(name)}))
        state.disputes |= dict.fromkeys(devices, Dispute(other, devices, is_slight=other in state.slight))
    if is_again and state.settings.results_vary:
        state.contested = {}
        text = f"replicas {who} disagree again, on the {item}; the run goes on with the first result"
        actions.append(Warn(f"{text}. If this run's results differ between honest machines, set check_share to 0"))
        return
    actions.append(Warn(f"replicas {who} disagree on the {item}, and no third can tell which is wrong"))
    of_each = [set(state.devices_of(name)) for name in names]
    shared = of_each[0].intersection(*of_each)
    first = forget_work(state, names, names, shared.union(*of_each) - shared)
    state.contested = {}
    state.checked = False  # their successors must meet on this step
    request_rewind(state, first, "replicas that disagree", actions, ends=is_again)
    for name in sorted(state.members.keys() & names):
        reason = f"its {item} differs from that of another replica, and neither has a majority"
        release(state, name, reason, actions, fault=not is_slight)
    if is_again and not state.stopping:
        text = f"replicas {who} disagree on the {item}, as replicas there did before, so a device computes wrongly"
        advice = "replace one of them, or resume with a third replica on another machine, which tells which is wrong"
        state.end(Finish("numerics", max(first, state.floor), text, advice), actions)
    await_rewind(state, first, actions)


def _excuse_kernels(state: State, actions: list[Action]) -> None:
    """Give the tolerance to the platforms of replicas that differ slightly where their predecessors did."""
    for item in sorted(state.contested.keys() & state.slight.keys()):
        names = state.contested[item]
        devices = {device for name in names for device in state.devices_of(name)}
        earlier = (state.disputes[device] for device in devices & state.disputes.keys())
        if any(one.is_slight and one.item.step == item.step for one in earlier):
            text = f"new replicas, {' and '.join(names)}, differ slightly on the {item} again"
            actions.append(Warn(f"{text}. So their kernels are not deterministic, and checks now allow that"))
            state.unrepeatable |= state.slight[item]
            state.disputes = {device: one for device, one in state.disputes.items() if device not in devices}
            break
    excused = {item for item, platforms in state.slight.items() if platforms <= state.unrepeatable}
    state.contested = {item: names for item, names in state.contested.items() if item not in excused}


def note_witnesses(state: State, cleared: Collection[str]) -> None:
    """Remember the work on a device that all replicas of a good check share. Call it before that work is cleared.

    Such a check finds the fault of a process. The fault of the device shows only once another device has joined.
    """
    by_owner = defaultdict[str, list[set[str]]](list)
    for name in cleared:
        by_owner[replica_owner(name)].append(set(state.devices_of(name)))
    for devices in by_owner.values():
        shared = set.intersection(*devices)
        for device in set.union(*devices) - shared:
            state.self_checked.pop(device, None)
        for since, own in state.unchecked.values():
            for device in shared.intersection(own):
                state.self_checked[device] = min(since, state.self_checked.get(device, since))


def forget_work(state: State, wrong: Collection[str], culprits: Collection[str], blamed: Collection[str]) -> int:
    """Discard the results and votes of some replicas. Return the first step that they may have spoiled.

    Args:
        wrong: Those whose results are wrong or disputed. Ended replicas on their devices may have had the same fault.
        culprits: These, and any others that go with them.
        blamed: Devices that may be at fault themselves, so that checks within them have shown nothing.
    """
    devices = {device for name in wrong for device in state.devices_of(name)}
    state.distrusted |= {node for name in wrong for node in state.machines.get(name, ())}
    ended = (name for name in state.unchecked if name not in state.members)
    names = {*culprits, *(name for name in ended if devices.intersection(state.unchecked[name].nodes))}
    steps = [state.unchecked.pop(name).since for name in names & state.unchecked.keys()]
    steps += (item.step for item, own in state.contested.items() if names.intersection(own))
    steps += (state.self_checked.pop(device) for device in blamed if device in state.self_checked)
    discard_results(state, names)
    state.owing -= names
    state.cleared -= names
    state.votes = {item: votes for item, votes in state.votes.items() if names.isdisjoint(voters(votes))}
    state.contested = {item: own for item, own in state.contested.items() if names.isdisjoint(own)}
    return min([state.step, *steps])
