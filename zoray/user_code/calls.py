"""Calls the user's functions, plain or `async`, with the arguments that they take."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
import traceback
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from zoray.errors import reason
from zoray.masking import mask_secrets
from zoray.user_code.signatures import parameters_of

_log = logging.getLogger(__name__)

_traced: set[tuple[type, str]] = set()
"""The class and the traceback of each exception that this process has logged."""

_MOST_TRACEBACKS = 3
_MOST_FRAMES = 12

_runner = asyncio.Runner()
"""One event loop for all calls of a process: a client that a module keeps cannot go on in another loop."""

_begun: dict[int, asyncio.Task[Any]] = {}
"""The `async` calls of `begin_call` that `ended_calls` has not returned yet, by their numbers."""

_MOST_OVERRUN = 1.0
"""Seconds by which an `async` call may outlast its timeout. A later one shows that the event loop was blocked."""


class _CallTimeoutError(Exception):
    """An `async` call has run out of time. A function may raise a `TimeoutError` of its own."""


def call_all(calls: Iterable[Callable[[], Any]], seconds: float | None = None) -> list[Any]:
    """Return what each call returns or raises. Plain calls run in turn, and then all `async` ones concurrently.

    Args:
        seconds: Timeout of each `async` call. Only the end of its process can stop a plain one.
    """
    results = []
    for call in calls:
        try:
            results.append(call())  # outside the event loop, since it may start a loop of its own
        except Exception as error:
            results.append(error)
    return _runner.run(_gather(results, seconds)) if any(map(inspect.isawaitable, results)) else results


def awaited(result: Any) -> Any:
    """Return the result of one call, after waiting for it if the function is `async`."""
    return _runner.run(_wait(result, None)) if inspect.isawaitable(result) else result


def begin_call(number: int, call: Callable[[], Any], seconds: float, slots: asyncio.Semaphore) -> dict[int, Any]:
    """Return what a plain call returns or raises, under its number. An `async` one goes on, and nothing is returned.

    Args:
        seconds: Timeout of an `async` call, from when it has one of the `slots`.
    """

    async def in_slot(awaitable: Awaitable[Any]) -> Any:
        async with slots:
            due = time.monotonic() + seconds
            (outcome,) = await _gather([awaitable], seconds)
        # Between requests nothing else times a call that blocks, and which others it has made late is chance.
        if time.monotonic() > due + _MOST_OVERRUN:
            raise _CallTimeoutError("a call has blocked the event loop")
        return outcome

    try:
        result = call()
    except Exception as error:
        return {number: error}
    if not inspect.isawaitable(result):
        return {number: result}
    _begun[number] = _runner.get_loop().create_task(in_slot(result))
    return {}


def ended_calls() -> dict[int, Any]:
    """Wait until one of the `async` calls of `begin_call` has ended. Return what each such call returns or raises.

    Raises:
        Exception: A call has blocked the event loop beyond a timeout, so that no result can be trusted.
    """
    _runner.run(asyncio.wait(_begun.values(), return_when=asyncio.FIRST_COMPLETED))
    ended = [number for number, task in _begun.items() if task.done()]
    return {number: _begun.pop(number).result() for number in ended}


def run_calls_until_readable(descriptor: int) -> None:
    """Let the `async` calls of `begin_call` go on until the process has a request. Without any, return at once."""
    if not _begun:
        return
    loop = _runner.get_loop()
    is_readable = asyncio.Event()
    loop.add_reader(descriptor, is_readable.set)
    try:
        _runner.run(is_readable.wait())
    finally:
        loop.remove_reader(descriptor)


async def _gather(results: list[Any], seconds: float | None) -> list[Any]:
    return list(await asyncio.gather(*(_wait(result, seconds) for result in results), return_exceptions=True))


async def _wait(result: Awaitable[Any] | object, seconds: float | None) -> Any:
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            return await result if inspect.isawaitable(result) else result
    except Exception as error:
        if limit.expired():
            notes = getattr(error.__cause__, "__notes__", ())  # what the function was waiting for
            raise _CallTimeoutError("; ".join([f"it takes longer than {seconds:g} s", *notes])) from None
        raise


def describe(error: BaseException) -> str:
    """Return why a call has failed, in one line. It is masked here, since only this machine knows its own secrets."""
    name = type(error).__name__
    text = mask_secrets(str(error)).strip() or name  # before it is shortened, which could cut a secret in two
    return text if isinstance(error, _CallTimeoutError) else f"{name}: {reason(Exception(text))}"


def log_traceback(name: str, error: BaseException) -> None:
    """Log where the function `name` has raised an exception, unless that is known.

    It takes one line of a run's log, and quotes no source, which may have a key in it.
    """
    if len(_traced) >= _MOST_TRACEBACKS:
        return
    frames = [
        f"{Path(*Path(frame.filename).parts[-2:])}:{frame.lineno} in {frame.name}"
        for frame in traceback.extract_tb(error.__traceback__)
        if Path(frame.filename).parent != Path(__file__).parent
    ]
    if len(frames) > _MOST_FRAMES:
        frames[_MOST_FRAMES // 2 : -_MOST_FRAMES // 2] = ["..."]
    path = " -> ".join(frames)
    if path and (type(error), path) not in _traced:
        _traced.add((type(error), path))
        _log.warning("%s raises %s. Traceback (most recent call last): %s", name, describe(error), path)


def is_async(function: Callable[..., Any]) -> bool:
    """Return whether a function, or a callable object, is `async`."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def accepted(function: Callable[..., Any], arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of the keyword arguments that a function takes."""
    parameters = parameters_of(function)
    takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    return {name: value for name, value in arguments.items() if takes_all or name in parameters}


def required(parameters: Iterable[inspect.Parameter]) -> list[str]:
    """Return the names of the parameters that every call must give."""
    variadic = (inspect.Parameter.VAR_KEYWORD, inspect.Parameter.VAR_POSITIONAL)
    named = [parameter for parameter in parameters if parameter.kind not in variadic]
    return [parameter.name for parameter in named if parameter.default is parameter.empty]
