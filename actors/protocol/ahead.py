"""Overlapping steps (`delay`): passes of the next steps run while this one waits for stragglers, its sum or the disk.

With `delay: 1`, the passes of step 8 need only the weights at step 7 (`Item.needed_step`), so they can run during step
7. Such a pass gives the same result whenever it runs. It is assigned like any other item, after those of earlier steps,
and its result waits in `State.early` until its step opens.

A step that has begun keeps the number of passes that `grow: replicas` has chosen for it. Apart from that, only the
batch size of a future step can depend on commits that do not exist yet. It is predicted, as if the steps in between
left the estimate of the noise scale unchanged. If the prediction was wrong, the passes run again. So it changes no
commit.
"""

from __future__ import annotations

import math

from actors.protocol.messages import Item
from actors.protocol.passes_per_step import passes_of
from actors.protocol.state import Guess, State
from zoray.step.records import Kind


def look_ahead(state: State, now: float) -> None:
    """Move the early results of a newly opened step into `State.results`, and queue the passes of the next steps."""
    earlier = state.guesses
    state.guesses = {} if state.stopping else _guess_sizes(state, now)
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
    assigned = {item for member in state.present.values() for item in member.assigned}
    state.queue = tuple(item for item in (*state.queue, *later) if item not in kept and item not in assigned)


def put_off(state: State, failed: Item, name: str) -> None:
    """Stop running ahead after a future step's pass has failed on the replica `name`.

    The passes of that step and of later ones wait until the next step opens. Those that other replicas run already go
    on.
    """
    running = {item for other, member in state.present.items() if other != name for item in member.assigned} - {failed}
    state.ahead = frozenset(item for item in state.ahead if item.step < failed.step or item in running)
    state.queue = tuple(item for item in state.queue if item.step < failed.step)


def _guess_sizes(state: State, now: float) -> dict[int, Guess]:
    """Predict the sizes of the next `delay` steps. Steps beyond the expected end of the run are left out."""
    settings = state.run_settings
    guesses: dict[int, Guess] = {}
    stride = state.stride
    fitted = state.settings
    for step in range(state.step + 1, state.step + 1 + settings.delay):
        if stride.start >= settings.max_steps:
            break
        pace = stride.recorded(stride.end(math.nan, len(fitted.committer.passes)))
        passes = passes_of(state, step, now)
        stride, fitted = settings.sized(step, pace, passes)
        if stride.start < settings.max_steps:
            guesses[step] = Guess(fitted, stride.sent_extent, passes)
    return guesses
