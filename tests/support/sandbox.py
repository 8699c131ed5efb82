"""For tests that run the code of completions, on machines with and without a sandbox."""

from __future__ import annotations

import pytest

from zoray import rewards
from zoray.system.sandbox import sandbox_obstacle


def skip_without_sandbox() -> None:
    """Skip if bubblewrap is missing, or may make no namespaces. Any other obstacle is a fault, which the test shows."""
    obstacle = sandbox_obstacle()
    if any(word in obstacle for word in ("namespace", "Operation not permitted", "Permission denied")):
        pytest.skip(f"namespaces for a sandbox are not allowed here: {obstacle}")
    if obstacle and "fails" not in obstacle:
        pytest.skip(obstacle)


def allow_code(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `zoray.rewards.tests` run the test's own code: in the sandbox, if this machine has one."""
    monkeypatch.setattr(rewards, "UNSANDBOXED_CODE", bool(sandbox_obstacle()))
