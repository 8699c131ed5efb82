"""A pass with NaN or an infinite loss is repeated before it counts: a faulty GPU looks like a run that has diverged.

Another replica repeats it, on another machine if the run has one. If its result is finite, the first replica is
replaced. A replica that is alone is replaced at once, so that a fresh process repeats the pass. That takes a new start,
so once it has confirmed a result, it is done again only before the run would end.
"""

from __future__ import annotations

import math

from actors.protocol.assign import discard_results, queue_again, release, witnesses
from actors.protocol.guests import may_end_run
from actors.protocol.messages import Action, Item
from actors.protocol.state import Result, State
from zoray.step.records import NO_SLOPE, PassResult


def repeat_nonfinite(state: State, may_be_fatal: bool, actions: list[Action]) -> bool:
    """Judge the passes that were repeated, and queue those that must be. Return whether the step now lacks results.

    Args:
        may_be_fatal: Whether the run ends if this step is skipped.
    """
    for item, first in tuple(state.nonfinite.items()):
        second = state.results.get(item)
        if second is not None and second.replica != first:
            if _is_finite(second):
                _replace(state, first, f"its {item} is not finite, and that of {second.replica} is", True, actions)
            else:
                state.nonfinite_at = state.step
    is_first = state.nonfinite_at is None
    needs_fresh = is_first or (may_be_fatal and (state.nonfinite_at or 0) < state.step - state.skipped)
    for item in sorted(item for item, result in state.results.items() if not _is_finite(result)):
        if item in state.results:
            _repeat(state, item, needs_fresh, actions)
    return state.missing > 0


def _repeat(state: State, item: Item, needs_fresh: bool, actions: list[Action]) -> None:
    name = state.results[item].replica
    if state.nonfinite.setdefault(item, name) != name:
        return
    if witnesses(state, name, item) or name not in state.members:
        del state.results[item]
        state.votes.pop(item, None)
        queue_again(state, [item])
    elif needs_fresh and may_end_run(name):
        _replace(state, name, f"its {item} is not finite, so a new process repeats it", False, actions)


def _replace(state: State, name: str, reason: str, is_proven: bool, actions: list[Action]) -> None:
    if name in state.members:
        state.count("failed")
        release(state, name, reason, actions, fault=True, is_proven=is_proven)
    discard_results(state, [name])
    state.votes = {item: votes for item, votes in state.votes.items() if all(vote.replica != name for vote in votes)}


def _is_finite(result: Result) -> bool:
    payload = result.payload
    return not isinstance(payload, PassResult) or (math.isfinite(payload.loss) and NO_SLOPE not in payload.slopes)
