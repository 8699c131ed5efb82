"""Calls of a reward function or a judge that are made while the model still samples other completions.

They are the calls that would be made afterwards, and a result serves only a call with the same arguments. If the
process is lost or blocked, all results are dropped, and the calls are made in the usual way. So what a hang or a crash
costs never depends on the order in which completions end.
"""

from __future__ import annotations

import logging
import pickle
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

from zoray.user_code.host import Outcome, Request

_log = logging.getLogger(__name__)


class EarlyCall(NamedTuple):
    """One call. Both of its functions run in the process.

    Attributes:
        run: Function that calls the user's function, which is its argument.
        check: Function from the user's function, and what that has returned or raised, to the result.
    """

    run: Callable[[Callable[..., Any]], Any]
    check: Callable[[Callable[..., Any], Any], Any]


class EarlyCalls:
    """The early calls of one batch. A thread sends them, and nothing else may use the process until `results` returns.

    Args:
        ask: Function that returns the outcome of a request: `begin` or `ended` of the process's service.
        name: The user's function, for the log.
    """

    def __init__(self, ask: Callable[[Request], Outcome], name: str) -> None:
        self._ask = ask
        self._name = name
        self._thread = ThreadPoolExecutor(1)
        self._sent: list[Future[None]] = []
        self._numbers: dict[bytes, list[int]] = defaultdict(list)
        self._results: dict[int, Any] = {}
        self._has_failed = False

    def begin(self, call: EarlyCall) -> None:
        number = len(self._sent)
        self._numbers[pickle.dumps(call)].append(number)
        self._sent.append(self._thread.submit(self._request, ("begin", (number, call))))

    def results(self, calls: Sequence[EarlyCall]) -> list[Any] | None:
        """Wait for all that were begun. Return the results of these calls, or None unless each has one."""
        self._thread.shutdown()
        for request in self._sent:
            request.result()
        while not self._has_failed and len(self._results) < len(self._sent):
            self._request(("ended", ()))
        if self._has_failed:
            return None
        results = []
        for call in calls:
            if not (numbers := self._numbers[pickle.dumps(call)]):
                return None
            results.append(self._results[numbers.pop()])
        return results

    def _request(self, request: Request) -> None:
        if self._has_failed:
            return
        outcome = self._ask(request)
        if outcome.failure is None:
            self._results |= outcome.result
        else:
            self._has_failed = True
            _log.warning("a call of %s has failed during sampling, so all of its pass are made again", self._name)
