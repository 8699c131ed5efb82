"""Runs tools and environments, each episode in a fork of one process that has imported them.

A fork that hangs or dies costs only its own episode.
"""

from __future__ import annotations

import math
import os
import random
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from zoray.errors import RunError
from zoray.user_code.calls import accepted, awaited, call_all
from zoray.user_code.generators import seed_argument, seed_generators
from zoray.user_code.host import LIMITS_ADVICE, OpenRequests, Outcome, Request, ServiceHost, ServiceProcess
from zoray.user_code.toolbox import Toolbox, pickled_attributes
from zoray.user_code.values import dumps
from zoray.user_code.variables import Variables, forget_own_modules

EPISODE_VARIABLE = "ZORAY_EPISODE"
"""The environment variable in which tools find the id of their episode."""

_MAX_CHARACTERS = 1 << 20
"""Length at which a text is cut before it leaves its process."""


class Call(NamedTuple):
    """A call of a tool, as the model wrote it."""

    name: str
    arguments: dict[str, Any]


class ToolResult(NamedTuple):
    """The text that the model reads after a call. If the tool has returned a list, reward functions get its pickle."""

    text: str
    is_error: bool = False
    pickled_list: bytes | None = None


def error_reply(text: str) -> str:
    """Return what the model is told of an error, in TRL's form."""
    return str({"error": text})


class ToolProcesses(ServiceHost):
    """A worker for each row of a batch. It is forked on first use, and serves that row of later batches too.

    Args:
        seconds: Timeout of a request.
    """

    def __init__(self, toolbox: Toolbox, seconds: float) -> None:
        self._workers: dict[int, ServiceProcess] = {}
        self._open = OpenRequests(seconds)
        self._last_output = ""
        super().__init__(partial(Service, toolbox), toolbox.identity, f"The code of {toolbox.key}", toolbox.key)

    def __call__(self, requests: Mapping[int, Request]) -> dict[int, Outcome]:
        """Run each row's request, all at the same time. A request names a method of `Service`.

        Raises:
            RunError: The tools have to be loaded again, and their source has changed.
        """
        while self._open:  # those of a batch that was given up, as for a lack of memory
            self.collect(wait=True)
        self._provide_workers([row for row, (method, _) in requests.items() if method == "reset"])
        for row, request in requests.items():
            self.send(row, request)
        outcomes: dict[int, Outcome] = {}
        while self._open:
            outcomes |= self.collect(wait=True)
        return {row: outcomes[row] for row in requests}

    def send(self, row: int, request: Request) -> None:
        """Give a request to the idle worker of a row that has been reset, and do not wait for it."""
        if not self._open:
            self._last_output = ""
        self._open.send(self._workers[row], request)

    def collect(self, wait: bool) -> dict[int, Outcome]:
        """Return the outcomes of the requests that have ended, as `OpenRequests.collect` does."""
        if not (replies := self._open.collect(wait)):
            return {}
        if any(reply.is_lost for reply in replies.values()):
            # The workers share their output, so this one's may have been quoted for one that was lost just before.
            self._last_output = self._quoted_output() or self._last_output
        outcomes = {row: replies[worker] for row, worker in self._workers.items() if worker in replies}
        return {
            row: outcome._replace(failure=f"it {outcome.failure}{self._last_output}") if outcome.is_lost else outcome
            for row, outcome in outcomes.items()
        }

    def _provide_workers(self, rows: list[int]) -> None:
        """Give each of the rows a living worker. If the process to fork is gone, all get a new one."""
        with suppress(OSError):
            self._fork_missing(rows)
            return
        if import_error := self._restart():
            raise import_error
        try:
            self._fork_missing(rows)
        except OSError as error:
            what = f"No process can be started for each of {len(rows)} episodes: {error}{self._quoted_output()}."
            advice = f"lower per_pass_batch_size, or {LIMITS_ADVICE}"
            raise RunError(what, where=self._where, advice=advice) from error

    def _fork_missing(self, rows: list[int]) -> None:
        for row in rows:
            worker = self._workers.get(row)
            # Between episodes a worker has nothing to say, unless it has died.
            if worker and not worker.pipe.closed and worker.pipe.poll():
                worker.kill()
            if worker is None or worker.pipe.closed:
                self._workers[row] = self._fork()


class Service:
    """Plays one episode after another. The environment is made once in each fork, and reset for each episode."""

    def __init__(self, toolbox: Toolbox) -> None:
        self._toolbox = toolbox
        # Any other factory is called only in a fork, since it may start threads.
        if toolbox.environment is None or isinstance(toolbox.factory(), type):
            toolbox.environment_class()  # refuses what is no environment
            toolbox.functions()
        self._can_be_forked = Variables(toolbox.code()).can_be_forked()
        self._has_begun = False
        self._tools: dict[str, Callable[..., Any]] = {}
        self._environment: Any = None
        self._variables = Variables(())

    def reset(self, episode: str, seed: int, row: Mapping[str, Any], group: int | None = None) -> str:
        """Begin an episode, and return what the environment adds to its prompt.

        Args:
            group: The seed from which the environment draws its task, in place of the episode's.
        """
        os.environ[EPISODE_VARIABLE] = episode
        if not self._has_begun:
            self._begin()
        self.seed(seed)
        if self._environment is None:
            return ""
        reset = self._environment.reset
        if group is None:
            return _message(reset(**accepted(reset, row))) or ""
        seed_generators(self._environment, group)
        self.seed(group)
        observation = _message(reset(**accepted(reset, row), **seed_argument(reset, row, group)))
        self.seed(seed)
        return observation or ""

    def _begin(self) -> None:
        toolbox = self._toolbox
        self.leave_parent()
        self._environment = toolbox.make() if toolbox.environment else None
        self._variables = Variables(toolbox.code())
        self._tools = toolbox.functions() | {name: getattr(self._environment, name) for name in toolbox.methods()}
        self._has_begun = True

    def leave_parent(self) -> None:
        """Import the user's modules again if they keep what a fork lacks, or would share: a thread or a connection."""
        if not self._can_be_forked:
            forget_own_modules()

    def seed(self, seed: int) -> None:
        """Seed the generators, so that an episode draws the same numbers in whichever process it runs."""
        seed_global_generators(seed)
        self._variables.seed(seed)

    def attributes(self) -> dict[str, bytes]:
        """Return what reward functions get of the environment."""
        return pickled_attributes(self._environment, self._variables.changed_in(type(self._environment)))

    def call(self, calls: Sequence[Call]) -> list[ToolResult]:
        """Return the result of each call. Async tools run concurrently."""
        results = call_all(partial(self._call_tool, call) for call in calls)
        return [
            ToolResult(_text(error_reply(str(result))), is_error=True)
            if isinstance(result, BaseException)
            else ToolResult(_text(result), pickled_list=_pickled_list(result))
            for result in results
        ]

    def step(self, text: str, thought: str) -> str | None:
        """Return the user's next message, or None at the end."""
        step = self._environment.step
        return _message(step(text, **accepted(step, {"thought": thought})))

    def get_reward(self, with_attributes: bool) -> tuple[float | None, dict[str, bytes]]:
        """Return the environment's reward, if it gives one, and perhaps its attributes."""
        reward = awaited(self._environment.get_reward()) if hasattr(type(self._environment), "get_reward") else None
        if reward is not None and (isinstance(reward, str) or not math.isfinite(reward)):
            raise ValueError(f"it returned {reward!r:.60}, not a finite number")
        attributes = self.attributes() if with_attributes else {}
        return None if reward is None else float(reward), attributes

    def _call_tool(self, call: Call) -> Any:
        if call.name not in self._tools:
            raise ValueError(f"Tool {call.name} not found.")
        return self._tools[call.name](**call.arguments)


def _message(result: Any) -> str | None:
    """Return the text that `reset` or `step` has returned, or None."""
    result = awaited(result)
    if not (result is None or isinstance(result, str) or _are_parts(result)):
        raise TypeError(f"it returned {result!r:.60}, not a text or None")
    return None if result is None else _text(result)


def _pickled_list(result: Any) -> bytes | None:
    """Return the pickle of a list, or no bytes if it cannot be pickled. Any other result gives None."""
    if not isinstance(result, list):
        return None
    try:
        return dumps(result)
    except Exception:  # its items may be anything
        return b""


def _are_parts(result: Any) -> bool:
    """Return whether a result is a message's content in parts, as multimodal templates take it."""
    if not isinstance(result, list) or not result:
        return False
    kinds = [part.get("type") if isinstance(part, dict) else None for part in result]
    return all(kind in ("text", "image") and kind in part for kind, part in zip(kinds, result, strict=True))


def _text(result: Any) -> str:
    """Return a result as the model reads it, without unpaired surrogates."""
    if _are_parts(result):
        if any(part["type"] != "text" for part in result):
            raise TypeError("it returned an image, and a reply can only be text")
        result = "".join(str(part["text"]) for part in result)
    return str(result)[:_MAX_CHARACTERS].encode(errors="replace").decode()


def seed_global_generators(seed: int) -> None:
    """Seed the generators behind the functions of `random`, NumPy and torch."""
    random.seed(seed)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(seed % 2**32)
    if torch := sys.modules.get("torch"):
        torch.manual_seed(seed)
