"""What follows from an item's error: the item runs again, its replica is replaced, or the run ends.

The run blames the work, and ends, only after a fresh process has failed too, on another device if there is one. An
item for which a replica lacks the memory first goes to each other kind of replica, and that is nobody's fault.
"""

from __future__ import annotations

from dataclasses import replace

from actors.protocol import assign, messages
from actors.protocol.ahead import put_off
from actors.protocol.guests import may_end_run, trusted
from actors.protocol.messages import Action, Finish, Warn
from actors.protocol.state import Result, State
from zoray.step.records import Kind

_MAX_MISSES = 5
"""Errors in a row after which a replica is released."""

_MAX_FAILURES = 3
"""Errors of an item after which a fresh process gets it, if they come from that many devices, or all replicas."""

_MAX_REPLICAS = 10
"""Replicas on one device whose errors of an item end the run, although another device seems to be there."""


def handle_failure(state: State, event: messages.Failed, now: float, actions: list[Action]) -> None:
    """Handle an item's error: try the item again, release the replica, or end the run."""
    name = event.replica
    item = event.item
    member = state.members.get(name)
    if member is None or item not in member.assigned:
        return
    state.count("failed")
    if item.kind in member.swept and item in member.items:  # a sweep fails as a whole
        assign.end_items(state, name, [other for other in member.items if other != item], actions)
        member = state.members[name]
    remedy = f" ({event.advice})" if event.advice else ""
    where = f", on {event.hosts}" if event.hosts else ""
    warning = Warn(f"replica {name} failed in the {item}{where}: {event.reason}{remedy}")
    if item.step > state.step and may_end_run(name):
        # The steps before it must still be committed. If it fails again once its step is open, that counts.
        actions.append(warning)
        put_off(state, item, name)
        assign.end_item(state, name, item, now, actions)
        return
    why = event.reason.partition("\n")[0]
    advice = f"{event.advice or 'remove the cause'}; then resume: nothing is lost"
    if event.fatal and not may_end_run(name):
        assign.release(state, name, f"it cannot run the {item}: {why}", actions, fault=True)
        return
    if event.fatal:
        state.end(Finish("failed", state.step, why, advice), actions)
        return
    actions.append(warning)
    if item.kind is Kind.SNAPSHOT:
        state.cannot_save = state.cannot_save.intersection(state.members) | {name}
        if assign.is_open(state, item) and not assign.can_save(state):  # no step is lost without it
            state.results[item] = Result(name, None)
    elif item.step == state.step and _is_wanted(state, item) and may_end_run(name):
        if event.lacks_resources:
            state.too_small[item] = state.too_small.get(item, frozenset()) | {assign.kind_of(state, name)}
            if assign.larger(state, item):
                assign.end_item(state, name, item, now, actions)
                return
        failed = state.failures[item] = (*state.failures.get(item, ()), name)
        places = {frozenset(state.devices_of(other)) for other in failed}
        able = {other for other in trusted(state.members) if state.settings.may_run(state.members[other], item)}
        larger = set(assign.larger(state, item))  # no other replica gets the item
        if len(failed) >= _MAX_FAILURES and (len(places) >= _MAX_FAILURES or (larger or able) <= set(failed)):
            has_no_other = bool(larger) or not event.has_other_machine or len(set(failed)) >= _MAX_REPLICAS
            if name in state.fresh and (len(places) > 1 or has_no_other):
                last = f", last on {event.hosts}" if event.hosts else ""
                text = f"the {item} failed {len(failed)} times, on every replica that had it{last}: {why}"
                text += "; the other kinds of replicas lack the memory for it" * bool(larger)
                state.end(Finish("failed", state.step, text, advice, lacks_resources=event.lacks_resources), actions)
            else:
                assign.release(state, name, f"a new process tries the {item}, which fails: {why}", actions, fault=True)
            return
    state.members[name] = replace(member, misses=member.misses + 1, failed_kind=item.kind)
    if member.misses + 1 >= _MAX_MISSES:
        what = f"it failed {member.misses + 1} times in a row, last in the {item}: {event.reason}"
        assign.release(state, name, what, actions, fault=True)
    else:
        assign.end_item(state, name, item, now, actions)


def _is_wanted(state: State, item: messages.Item) -> bool:
    """Return whether the step in progress still needs an item's result. Digests are never listed in `State.work`."""
    return item.kind is Kind.DIGEST or assign.is_open(state, item)
