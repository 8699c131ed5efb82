"""Turns what Ray raises for a call to another process into an error for the user."""

from __future__ import annotations

import re

from ray.exceptions import ActorDiedError, ActorUnavailableError, OutOfMemoryError, RayError, RayTaskError

from actors.transport.base import explained
from zoray.errors import ResourceError, ZorayError, reason

_RAISED = re.compile(r'^  File ".*\n(?: .*\n)*(\S.*)', re.MULTILINE)
"""The frames of a traceback, and the line after them, which has the exception."""


def as_zoray_error(error: BaseException, who: str, host: str = "its machine") -> ZorayError:
    """Return the `ZorayError` that the other process raised, or a new one that says what happened to it.

    Args:
        who: The process, as in "replica r1".
        host: Name of its machine.
    """
    cause = error.cause if isinstance(error, RayTaskError) else error
    # Ray has the exception of a process that dies at its start only as text.
    if isinstance(cause, ActorDiedError) and (raised := _RAISED.findall(str(cause))):
        advice = f"the traceback is in Ray's logs, in /tmp/ray/session_latest/logs on {host}"
        return ResourceError(f"its process on {host} has died of {raised[-1]}", advice=advice)
    if isinstance(cause, RayError):
        advice = "it may have run out of memory: use fewer replicas per machine, or set memory.max_tokens"
        return ResourceError(_describe_loss(cause, host), advice=advice)
    return explained(cause, who, traced=error)  # Ray's wrapper has the traceback of the other process


def _describe_loss(error: RayError, host: str) -> str:
    """Say why a process was lost. Ray's own texts name actors and machines only by their ids."""
    if isinstance(error, OutOfMemoryError):
        return f"Ray has killed its process, because {host} is short of memory"
    if isinstance(error, ActorUnavailableError):
        return f"its process on {host} cannot be reached"
    if isinstance(error, ActorDiedError) and not error.actor_init_failed:
        return f"its process on {host} has died"
    return f"its process on {host} has ended: {reason(error)}"
