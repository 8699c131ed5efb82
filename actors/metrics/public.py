"""A run's keys and messages as pages, `/status` and trackers get them. Their readers need no access to the run."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from actors.metrics.status import RunStatus
from zoray.masking import MASK, mask_addresses, mask_argument, mask_secrets
from zoray.run_file.uploads import with_texts

_OUTPUT = re.compile(r"; its output ends: .*")
"""What a user's code has printed. Python's warnings and tracebacks quote their lines of source there."""

_SOURCE = re.compile(r"(:\d+ in [\w<>]+): .*?(?= -> [^\s'\"]+:\d+ in |$)")
"""A frame with its line of source, which a stored log may have."""

_ENGINE_ARGS = re.compile(r"(engine_args\b[^\n\[]*)\[.*\]")
"""The lists in a message which says that `task.engine_args` has changed, or is not accepted."""


def public_keys(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a configuration without the values of `task.engine_args`, and without credentials in its URLs."""
    keys: dict[str, Any] = with_texts(dict(config), mask_addresses)
    if isinstance(task := keys.get("task"), dict) and "engine_args" in task:
        task["engine_args"] = with_texts(task["engine_args"], mask_argument)
    return keys


def public_text(text: str) -> str:
    """Return a message without secrets, and without the source and the output of the user's code."""
    text = _OUTPUT.sub("; the run's log has the rest", text)
    text = _SOURCE.sub(r"\1", text)
    return mask_secrets(_ENGINE_ARGS.sub(rf"\1[{MASK}]", text))


def public_status(status: RunStatus) -> RunStatus:
    """Return a status with the `public_text` of its messages. Completions are masked too, since they quote tools."""
    progress = replace(
        status.progress,
        activity=public_text(status.progress.activity),
        answers=tuple((reward, mask_secrets(text)) for reward, text in status.progress.answers),
        warnings=tuple(map(public_text, status.progress.warnings)),
        refusal=public_text(status.progress.refusal),
        last_lost=public_text(status.progress.last_lost),
    )
    return replace(status, progress=progress, text=status.text and public_text(status.text))
