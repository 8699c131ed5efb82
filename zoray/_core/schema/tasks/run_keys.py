"""The part of a `RunConfig` that a task's section checks itself against."""

from __future__ import annotations

from typing import Protocol

from zoray._core.methods.base import Method


class RunKeys(Protocol):
    """A `RunConfig` as tasks see it. It contains a task, so their modules cannot import it."""

    @property
    def objective(self) -> str:
        """Return the name of what the run minimizes."""

    @property
    def method(self) -> str:
        """Return the name of the run's SPSA method."""

    @property
    def method_rule(self) -> Method:
        """Return the method that `method` names."""
