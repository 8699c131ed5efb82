"""Calls a reward function in a process of its own, and checks that it returns a number for each completion."""

from __future__ import annotations

import asyncio
import logging
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from functools import partial
from typing import Any

from zoray.errors import ConfigError
from zoray.user_code.calls import accepted, begin_call, call_all, describe, ended_calls, is_async, log_traceback
from zoray.user_code.early_calls import EarlyCall, EarlyCalls
from zoray.user_code.functions import import_function, import_name
from zoray.user_code.host import ServiceHost
from zoray.user_code.serial_awaits import SerialAwaits

_log = logging.getLogger(__name__)

Arguments = Mapping[str, Sequence[object]]
"""`prompts`, `answers`, their names in TRL, and the columns of the data, with an element for each completion."""

Result = float | str
"""A reward, or the reason why there is none."""

_GRACE_SECONDS = 5.0
"""Seconds that a process has beyond the timeout of its function, before it is killed."""

_for_one: set[int] = set()
"""The `id` of each `async` function that has returned one number for several completions."""

_serial_awaits = SerialAwaits()
"""Watches the one function of this process."""

NO_REWARD = "it returned None"
"""The result for a completion to which a function does not apply."""


class FunctionProcess(ServiceHost):
    """The process of a reward function or of a judge.

    Args:
        name: The function, as `package.module:function`.
        seconds: Timeout of one call.
        folder: The key `task.functions_dir`.
        at_once: Limit of the `async` early calls that run concurrently.
        unsandboxed_code: The key `task.unsandboxed_code`.
    """

    def __init__(
        self,
        name: str,
        seconds: float,
        folder: str | None,
        where: str,
        at_once: int = sys.maxsize,
        unsandboxed_code: bool = False,
    ) -> None:
        self.seconds = seconds
        self._early: EarlyCalls | None = None
        load = partial(_Service, name, where, folder, seconds, at_once, unsandboxed_code)
        super().__init__(load, lambda: import_function(name, where, folder)[1], name, where)

    def _begin(self, call: EarlyCall) -> None:
        """Make a call in the background, for `_early_results`. A process that is lost is not started for it."""
        if self._early is None and self.is_alive():
            self._early = EarlyCalls(partial(self._ask, seconds=self.seconds, grace=_GRACE_SECONDS), self.name)
        if self._early:
            self._early.begin(call)

    def _early_results(self, calls: Iterable[EarlyCall]) -> list[Any] | None:
        """End the early calls. Return the results of these as `_call` does, or None if they have yet to be made."""
        early = self._early
        self._early = None
        results = early.results(list(calls)) if early else None
        return None if results is None else _with_output(results, self._quoted_output())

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
        return _with_output(outcome.result, output)


def _with_output(results: Sequence[Any], output: str) -> list[Any]:
    return [result + output if isinstance(result, str) and result != NO_REWARD else result for result in results]


class _Service:
    def __init__(
        self, name: str, where: str, folder: str | None, seconds: float, at_once: int, unsandboxed_code: bool
    ) -> None:
        if unsandboxed_code:
            from zoray import rewards

            rewards.UNSANDBOXED_CODE = True
        self._function = import_name(name, where, folder)
        self._seconds = seconds
        self._slots = asyncio.Semaphore(at_once)
        self._begun: dict[int, EarlyCall] = {}

    def begin(self, number: int, call: EarlyCall) -> dict[int, Any]:
        """Begin an early call. Return its result under its number, if it has ended."""
        self._begun[number] = call
        return self._checked(begin_call(number, partial(call.run, self._function), self._seconds, self._slots))

    def ended(self) -> dict[int, Any]:
        """Return the results of the early calls that have ended, once there is one."""
        return self._checked(ended_calls())

    def _checked(self, outcomes: Mapping[int, Any]) -> dict[int, Any]:
        return {number: self._begun.pop(number).check(self._function, outcome) for number, outcome in outcomes.items()}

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
        takes_one: Whether the function is known to get each completion alone.
    """

    def __init__(self, name: str, seconds: float, folder: str | None = None, unsandboxed_code: bool = False) -> None:
        super().__init__(name, seconds, folder, "task.reward", unsandboxed_code=unsandboxed_code)
        self.awaits_batch = False
        self.loggers: Sequence[str] = ()
        self.takes_one = False
        self._has_warned = False

    def begin(self, arguments: Arguments) -> None:
        """Begin to score completions that a later call has among others. The function must be one that `takes_one`."""
        for call in self._calls(arguments):
            self._begin(call)

    def __call__(self, arguments: Arguments) -> list[Result]:
        """Return a reward for each completion, or the reason why it has none."""
        if (results := self._early_results(self._calls(arguments))) is not None:
            return results
        advice = "return a number for each completion, in their order; None where there is none"
        caller = partial(rate, awaits_batch=self.awaits_batch, loggers=self.loggers)
        results = self._call(caller, arguments, len(arguments["answers"]), advice, rounds=1 + self.awaits_batch)
        if self.awaits_batch and not self.takes_one and self.is_alive():
            (observed,) = self._call(_observed, None, 1, advice)
            if not isinstance(observed, str):
                self.takes_one, serial_await = observed
                self._warn_of_loop(serial_await)
        return results

    def _warn_of_loop(self, place: str) -> None:
        if place and not (self.takes_one or self._has_warned):
            self._has_warned = True
            fix = "return await asyncio.gather(*(score_one(completion) for completion in completions))"
            text = "%s awaits its completions one after another (%s), so their times add up. Await them at once: `%s`"
            _log.warning(text, self.name, place, fix)

    def _calls(self, arguments: Arguments) -> Iterator[EarlyCall]:
        for row in range(len(arguments["answers"])):
            yield EarlyCall(partial(_call_with, _alone(arguments, row), self.loggers), _reward_of_one)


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
    if not is_async(function) or (awaits_batch and count > 1 and id(function) not in _for_one):
        call = partial(_call_with, arguments, loggers, function)
        (result,) = call_all([partial(_serial_awaits.watch, call, count) if is_async(function) else call], seconds)
        if isinstance(result, BaseException) and not is_async(function):  # an `async` one may take only one completion
            log_traceback(getattr(function, "__name__", "the reward function"), result)
        if count == 1 or not isinstance(result, BaseException):
            if not is_async(function) or (isinstance(result, Sized) and len(result) != 1):
                return _checked(function, result, count)
            _for_one.add(id(function))
    calls = [partial(_call_with, _alone(arguments, row), loggers, function) for row in range(count)]
    return [_reward_of_one(function, result) for result in call_all(calls, seconds)]


def _observed(function: Callable[..., Any], arguments: None, seconds: float) -> list[tuple[bool, str]]:
    """Return whether an `async` function scores only one completion, and where it awaits them in turn, if it does."""
    return [(id(function) in _for_one, _serial_awaits.place)]


def _alone(arguments: Arguments, row: int) -> Arguments:
    return {name: [values[row]] for name, values in arguments.items()}


def _call_with(arguments: Arguments, loggers: Sequence[str], function: Callable[..., Any]) -> Any:
    ignoring = dict.fromkeys(loggers, lambda *_, **__: None)
    return function(**ignoring | accepted(function, arguments))


def _reward_of_one(function: Callable[..., Any], result: Any) -> Result:
    if is_async(function) and not (isinstance(result, BaseException) or hasattr(result, "__len__")):
        result = [result]  # it may return its one number without a list
    return _checked(function, result, 1)[0]


def _checked(function: Callable[..., Any], result: Any, count: int) -> list[Result]:
    name = getattr(function, "__name__", "the reward function")
    if isinstance(result, BaseException):
        log_traceback(name, result)
        return [describe(result)] * count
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
