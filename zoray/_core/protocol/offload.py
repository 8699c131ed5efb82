"""Arithmetic on a step's slopes, which takes seconds with a large adapter, and so runs beside the coordinator's loop.

The step stays open meanwhile. A stop, a rollback or a discarded result only makes the computation obsolete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar, cast

from zoray._core.protocol.messages import Action, Compute, Computed
from zoray._core.protocol.state import State

_T = TypeVar("_T")


def computed(
    state: State, inputs: Iterable[object], function: Callable[[], _T], now: float, actions: list[Action]
) -> _T | None:
    """Return the function's value, or raise its error. Return None while that is not known.

    Args:
        inputs: The objects that can change the value within a step. With other ones, it is computed again.
        function: A pure function that does not read the state, because it may run in another thread.
    """
    if not state.settings.offloads:
        return function()
    inputs = tuple(inputs)
    if state.computing is None or [*map(id, state.computing.inputs)] != [*map(id, inputs)]:
        state.computing = Compute(function, inputs, now)
        state.computed = None
        actions.append(state.computing)
    if state.computed is None:
        return None
    if state.computed.error is not None:
        raise state.computed.error
    return cast(_T, state.computed.value)


def note_computed(state: State, event: Computed) -> None:
    """Keep the outcome of a computation, unless it is obsolete."""
    if event.request is state.computing:
        state.computed = event
