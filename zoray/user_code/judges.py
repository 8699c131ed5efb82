"""Calls a judge in a process of its own, and checks what it returns.

A call shows the judge two completions of a prompt, or all of a group. Its verdict is the place of each: 0 for the best.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from numbers import Integral
from typing import Any, NamedTuple

from zoray.errors import ConfigError
from zoray.user_code.calls import accepted, call_all, describe, is_async, log_traceback, required
from zoray.user_code.early_calls import EarlyCall
from zoray.user_code.functions import import_function
from zoray.user_code.rewards import FunctionProcess
from zoray.user_code.signatures import parameters_of

_log = logging.getLogger(__name__)

Verdict = list[int] | str
"""The place of each completion that was shown, or the reason why the call has failed."""

_PLACES = {"first": [0, 1], "second": [1, 0], "tie": [0, 0]}

_AT_ONCE = 32
"""Number of concurrent calls of an `async` judge. The time in a server's queue counts toward their timeout."""

_ADVICE = "docs/reward.md says what a judge returns"

_LOST_IN_A_ROW = 3
"""Number of successive calls that may each kill the judge's process before the remaining ones are skipped."""


class Call(NamedTuple):
    """What a judge is shown: a prompt, the cells of its row, and completions in this order."""

    prompt: object
    cells: Mapping[str, object]
    completions: Sequence[object]
    thoughts: Sequence[str] = ()


class JudgeProcess(FunctionProcess):
    """Gets verdicts from the function `task.judge`.

    Attributes:
        ranks: Whether the judge takes whole groups, and not pairs.
        takes_thoughts: Whether it names the argument `thoughts`, which has the thought of each completion.

    Raises:
        ConfigError: The function cannot be imported, or takes neither pairs nor groups.
    """

    def __init__(self, name: str, seconds: float, folder: str | None = None) -> None:
        super().__init__(name, seconds, folder, "task.judge", _AT_ONCE)
        function, _ = import_function(name, "task.judge", folder)
        self._parameters = parameters_of(function)
        self._at_once = _AT_ONCE if is_async(function) else 1
        self.takes_thoughts = "thoughts" in self._parameters
        self.ranks = not _takes_pairs(function)
        if self.ranks and "completions" not in self._parameters:
            what = f"{name} does not take the completions; its arguments are ({', '.join(self._parameters)})."
            advice = "Let it take `first` and `second`, or `completions` to rank a whole group."
            raise ConfigError(what, where="task.judge", advice=advice)

    def match_arguments(self, columns: Sequence[str]) -> list[str]:
        """Return warnings of columns that the judge cannot get.

        Raises:
            ConfigError: An argument cannot be given.
        """
        shown = ("completions",) if self.ranks else ("first", "second")
        given = ("prompt", *shown, "thoughts")
        for name in required(self._parameters.values()):
            if name not in (*columns, *given):
                what = (
                    f"{self.name} needs {name!r}; there are {', '.join(given)}, and the columns {', '.join(columns)}."
                )
                advice = f"Give the training and held-out data a column {name!r}, or rename the argument."
                raise ConfigError(what, where="task.judge", advice=advice)
        hidden = [name for name in shown if name in columns]
        return [f"{self.name} gets the model's {name}, and not the column {name!r} of the data." for name in hidden]

    def begin(self, calls: Sequence[Call]) -> None:
        """Begin some of the calls that `verdicts` will get."""
        for call in calls:
            self._begin(_early(call))

    def verdicts(self, calls: Sequence[Call]) -> list[Verdict]:
        """Return a verdict for each call. One that hangs the judge, or ends it, costs only itself.

        Raises:
            ConfigError: The judge returns something that is no verdict, or says that it is not set up.
        """
        if (early := self._early_results(map(_early, calls))) is not None:
            return early
        verdicts: list[Verdict] = []
        at_once = self._at_once
        lost = 0
        while len(verdicts) < len(calls) and lost < _LOST_IN_A_ROW:
            sent = calls[len(verdicts) : len(verdicts) + at_once]
            replies = self._call(_judge, sent, len(sent), _ADVICE)
            if self.is_alive() or len(sent) == 1:
                verdicts += replies
                lost = 0 if self.is_alive() else lost + 1
            else:
                _log.warning("%s, so its calls are made one by one", replies[0])
                at_once = 1
        return verdicts + verdicts[-1:] * (len(calls) - len(verdicts))


def _judge(function: Callable[..., Any], calls: Sequence[Call], seconds: float) -> list[Verdict]:
    """Return the verdict of each call. This runs in the judge's process.

    Raises:
        TypeError: The judge returns something that is no verdict, or raises a `ConfigError`.
    """
    outcomes = call_all([partial(_show, call, function) for call in calls], seconds)
    return [_verdict(function, outcome, len(call.completions)) for outcome, call in zip(outcomes, calls, strict=True)]


def _early(call: Call) -> EarlyCall:
    return EarlyCall(partial(_show, call), partial(_verdict, count=len(call.completions)))


def _show(call: Call, function: Callable[..., Any]) -> Any:
    return function(**_arguments(function, call))


def _arguments(function: Callable[..., Any], call: Call) -> dict[str, object]:
    takes_thoughts = "thoughts" in parameters_of(function)
    thoughts: dict[str, object] = {"thoughts": list(call.thoughts)} if takes_thoughts else {}
    given = {**thoughts, **call.cells, "prompt": call.prompt}
    if _takes_pairs(function):
        given["first"], given["second"] = call.completions
    else:
        given["completions"] = list(call.completions)
    return accepted(function, given)


def _verdict(function: Callable[..., Any], outcome: Any, count: int) -> Verdict:
    name = getattr(function, "__name__", "the judge")
    if isinstance(outcome, ConfigError):
        raise TypeError(f"{outcome.what} {outcome.advice or ''}".strip())
    if isinstance(outcome, BaseException):
        log_traceback(name, outcome)
        return describe(outcome)
    if outcome is None:
        return "it gave no verdict"
    if _takes_pairs(function):
        if not (isinstance(outcome, str) and outcome in _PLACES):
            raise TypeError(f"{name} returns {outcome!r:.60}, and not 'first', 'second' or 'tie'.")
        return _PLACES[outcome]
    ranking = outcome.tolist() if hasattr(outcome, "tolist") else outcome
    levels = [_as_list(level) for level in ranking] if isinstance(ranking, list | tuple) else [[None]]
    indices: list[Any] = [index for level in levels for index in level]
    if not all(isinstance(index, Integral) and not isinstance(index, bool) for index in indices):
        raise TypeError(f"{name} returns {outcome!r:.60}, and not the indices of the completions, the best first.")
    # A language model that ranks slips now and then, so this costs only the call.
    if sorted(indices) != list(range(count)):
        return f"its ranking {ranking!r:.60} does not have each index from 0 to {count - 1} once"
    places = {index: place for place, level in enumerate(levels) for index in level}
    return [places[index] for index in range(count)]


def _as_list(level: Any) -> list[Any]:
    return list(level) if isinstance(level, list | tuple) else [level]


def _takes_pairs(function: Callable[..., Any]) -> bool:
    return {"first", "second"} <= parameters_of(function).keys()
