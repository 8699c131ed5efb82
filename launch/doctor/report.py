"""The results of checks, and their text. Everything that is printed has its secrets removed."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path

from zoray.errors import ZorayError, reason
from zoray.masking import mask_secrets


class Status(StrEnum):
    """How a check has ended."""

    PASSED = "passed"
    FAILED = "failed"
    NOT_RUN = "not run"


@dataclass(frozen=True, slots=True)
class Result:
    """One check on one machine, or on the machines of one replica.

    Attributes:
        detail: What was seen, or why the check was not run.
        advice: What to do, if the check has failed.
    """

    check: str
    machine: str
    status: Status
    detail: str
    advice: str | None = None

    def __str__(self) -> str:
        text = f"{self.status:<8} {self.check:<13} {self.machine}: {self.detail}"
        if self.advice:
            to_do = str(ZorayError("", advice=self.advice)).lstrip()  # worded as in any error
            text += f"\n{'':<8} {to_do}"
        return without_secrets(text)


class Report:
    """Prints each result when it comes, and all of them again at the end."""

    def __init__(self) -> None:
        self.results: list[Result] = []

    @property
    def has_failed(self) -> bool:
        """Return whether any check has failed."""
        return any(result.status is Status.FAILED for result in self.results)

    def passed(self, check: str, machine: str, detail: str) -> None:
        """Record a check that has passed."""
        self._add(Result(check, machine, Status.PASSED, detail))

    def not_run(self, check: str, machine: str, why: str) -> None:
        """Record a check that was not run."""
        self._add(Result(check, machine, Status.NOT_RUN, why))

    def failed(self, check: str, machine: str, error: ZorayError) -> None:
        """Record a check that has failed."""
        detail = f"{error.what} ({error.where})" if error.where else error.what
        self._add(Result(check, machine, Status.FAILED, detail, error.advice or "report it, with the text below"))

    def text(self, facts: Mapping[str, str]) -> str:
        """Return the report to paste into a bug. Machines with equal results share a line."""
        machines = defaultdict(list)
        for result in self.results:
            machines[replace(result, machine="")].append(result.machine)
        lines = [without_secrets(f"{name}: {value}") for name, value in facts.items()]
        lines += [str(replace(result, machine=", ".join(names))) for result, names in machines.items()]
        counts = Counter(result.status for result in self.results)
        lines.append(", ".join(f"{counts[status]} {status}" for status in Status))
        return "\n".join(["```", *lines, "```"])

    def _add(self, result: Result) -> None:
        self.results.append(result)
        print(result, flush=True)


def without_secrets(text: str) -> str:
    """Remove the environment's secrets, credentials in URLs, tokens, and the home folder from a text."""
    return mask_secrets(text).replace(f"{Path.home()}/", "~/")


def shareable(error: Exception) -> ZorayError:
    """Turn any error into a `ZorayError` without secrets. A worker calls this, because only it knows its own."""
    if not isinstance(error, ZorayError):
        error = ZorayError(f"{type(error).__name__}: {reason(error)}.")
    where, advice = (text and without_secrets(text) for text in (error.where, error.advice))
    return ZorayError(without_secrets(error.what), where=where, advice=advice)
