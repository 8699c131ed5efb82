"""Calls a reward function in a process of its own, and checks that it returns a number for each completion."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence, Sized
from functools import partial
from typing import Any

from zoray._core.user_code.calls import accepted, call_all, describe, is_async
from zoray._core.user_code.functions import import_function, import_name
from zoray._core.user_code.host import Host
from zoray.errors import ConfigError

Arguments = Mapping[str, Sequence[object]]
"""`prompts`, `answers`, their names in TRL, and the columns of the data, with an element for each completion."""

Result = float | str
"""A reward, or the reason why there is none."""

_GRACE_SECONDS = 5.0
"""Seconds that a process has beyond the timeout of its function, before it is killed."""

_for_one: set[int] = set()
"""The `id` of each `async` function that has returned one number for several completions."""

NO_REWARD = "it returned None"
"""The result for a completion to which a function does not apply."""


class FunctionProcess(Host):
    """The process of a reward function or of a judge.

    Args:
        name: The function, as `package.module:function`.
        seconds: Timeout of one call.
        folder: The key `task.functions_dir`.
    """

    def __init__(self, name: str, seconds: float, folder: str | None, where: str) -> None:
        self.seconds = seconds
        load = partial(_Service, name, where, folder)
        super().__init__(load, lambda: import_function(name, where, folder)[1], name, where)

    def _call(
        self, caller: Callable[..., list[Any]], arguments: object, count: int, advice: str, rounds: int = 1
    ) -> list[Any]:
        """Return the `count` results of `caller(function, arguments, seconds)`, which runs in the process.

        A result that is a text is the reason for a failure. It quotes the end of the function's error output, and of
        all that the function's own processes have printed.

        Args:
            rounds: Number of times that the caller may wait for the timeout.

        Raises:
            ConfigError: The caller raises a `TypeError`: the function returns something else than it should.
            RunError: The function has to be loaded again, and its source has changed.
        """
        if not self.is_alive() and (error := self._restart()):
            return [error.what] * count
        grace = (rounds - 1) * self.seconds + _GRACE_SECONDS
        outcome = self._ask(("call", (caller, arguments, self.seconds)), self.seconds, grace)
        output = self._quoted_output()
        if outcome.failure is not None:
            return [f"{self.name}{' ' if outcome.is_lost else ': '}{outcome.failure}{output}"] * count
        if isinstance(outcome.result, str):
            raise ConfigError(outcome.result, where=self._where, advice=advice)
        return [
            result + output if isinstance(result, str) and result != NO_REWARD else result for result in outcome.result
        ]


class _Service:
    def __init__(self, name: str, where: str, folder: str | None) -> None:
        self._function = import_name(name, where, folder)

    def call(self, caller: Callable[..., list[Any]], arguments: object, seconds: float) -> list[Any] | str:
        """Return the caller's results, or the text of its `TypeError`."""
        try:
            return caller(self._function, arguments, seconds)
        except TypeError as error:
            return str(error)


class RewardProcess(FunctionProcess):
    """Scores completions with a function of `task.reward`.

    Attributes:
        awaits_batch, loggers: The arguments of `rate`.
    """

    def __init__(self, name: str, seconds: float, folder: str | None = None) -> None:
        super().__init__(name, seconds, folder, "task.reward")
        self.awaits_batch = False
        self.loggers: Sequence[str] = ()

    def __call__(self, arguments: Arguments) -> list[Result]:
        """Return a reward for each completion, or the reason why it has none."""
        advice = "return a number for each completion, in their order; None where there is none"
        caller = partial(rate, awaits_batch=self.awaits_batch, loggers=self.loggers)
        return self._call(caller, arguments, len(arguments["answers"]), advice, rounds=1 + self.awaits_batch)


def rate(
    function: Callable[..., Any],
    arguments: Arguments,
    seconds: float,
    awaits_batch: bool = False,
    loggers: Sequence[str] = (),
) -> list[Result]:
    """Return a reward for each completion, or the reason why it has none.

    A function gets all completions together, and each alone if that fails.

    Args:
        awaits_batch: Whether that holds for an `async` function too. Otherwise it gets each alone, as it does if it
            returns only one number.
        loggers: Further arguments, which get a function that does nothing.

    Raises:
        TypeError: The function does not return one number for each completion.
    """
    count = len(arguments["answers"])
    arguments = accepted(function, arguments)
    call = partial(function, **dict.fromkeys(loggers, lambda *_, **__: None))
    if not is_async(function) or (awaits_batch and count > 1 and id(function) not in _for_one):
        (result,) = call_all([partial(call, **arguments)], seconds)
        if count == 1 or not isinstance(result, BaseException):
            if not is_async(function) or (isinstance(result, Sized) and len(result) != 1):
                return _checked(function, result, count)
            _for_one.add(id(function))
    rows = [{name: [values[row]] for name, values in arguments.items()} for row in range(count)]
    results = call_all([partial(call, **row) for row in rows], seconds)
    if is_async(function):  # it may return its one number without a list
        results = [
            result if isinstance(result, BaseException) or hasattr(result, "__len__") else [result]
            for result in results
        ]
    return [_checked(function, result, 1)[0] for result in results]


def _checked(function: Callable[..., Any], result: Any, count: int) -> list[Result]:
    if isinstance(result, BaseException):
        return [describe(result)] * count
    name = getattr(function, "__name__", "the reward function")
    if isinstance(result, str) or not hasattr(result, "__len__") or getattr(result, "shape", None) == ():
        raise TypeError(f"{name} returns {result!r:.60}, not a list of numbers.")
    if len(result) != count:
        raise TypeError(f"{name} returns {len(result)} numbers for {count} completions.")
    checked: list[Result] = []
    for value in result:
        if isinstance(value, str) or not (value is None or hasattr(value, "__float__")):
            raise TypeError(f"{name} returns {value!r:.60} for a completion, not a number.")
        try:
            number = math.nan if value is None else float(value)
        except OverflowError:
            number = math.inf
        checked.append(number if math.isfinite(number) else f"it returned {value}")
    return checked
