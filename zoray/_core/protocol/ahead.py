"""`delay`: passes of the next steps, which run while the step in progress waits for stragglers, its sum and the disk.

Such a pass needs only commits that exist (`Item.needed_step`), and gives the same result whenever it runs. So it is
assigned as any other item, after those of earlier steps, and its result waits in `State.early` until its step opens.

Only the size of its step can depend on commits that are missing. That size is guessed, as if the steps in between
measured nothing new. Where the guess was wrong, the passes run again, so it changes no commit.
"""

from __future__ import annotations

import math

from zoray._core.protocol.messages import Item, Kind
from zoray._core.protocol.state import Guess, State


def look_ahead(state: State) -> None:
    """Give a step whose work has just been set out the results that it has already, and queue the next passes."""
    earlier = state.guesses
    state.guesses = {} if state.stopping else _guess_sizes(state)
    later = [
        Item(Kind.PASS, step, part)
        for step, guess in state.guesses.items()
        for part in range(len(guess.settings.committer.passes))
    ]
    state.ahead = frozenset(later)
    kept = {item: result for item, result in state.early.items() if earlier[item.step].extent == state.extent_of(item)}
    state.results = {item: result for item, result in kept.items() if item in state.work}
    state.early = {item: result for item, result in kept.items() if item in state.ahead}
    # A pass that runs with a wrong size is queued when its reply has come.
    assigned = {item for member in state.members.values() for item in member.assigned}
    state.queue = tuple(item for item in (*state.queue, *later) if item not in kept and item not in assigned)


def put_off(state: State, step: int) -> None:
    """Leave the remaining passes of a step and of those after it until the next step opens."""
    state.ahead = frozenset(item for item in state.ahead if item.step < step)
    state.queue = tuple(item for item in state.queue if item.step < step)


def _guess_sizes(state: State) -> dict[int, Guess]:
    """Return the next `delay` steps, as far as the run is expected to have them."""
    settings = state.run_settings
    guesses: dict[int, Guess] = {}
    stride = state.stride
    fitted = state.settings
    for step in range(state.step + 1, state.step + 1 + settings.delay):
        if stride.start >= settings.max_steps:
            break
        pace = stride.recorded(stride.end(math.nan, len(fitted.committer.passes)))
        stride, fitted = settings.sized(step, pace, state.fewest_workers)
        if stride.start < settings.max_steps:
            guesses[step] = Guess(fitted, stride.sent_extent)
    return guesses
