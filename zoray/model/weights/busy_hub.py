"""A Hugging Face hub that is busy. Waiting for it is no hang, and its refusal is no fault of the model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from zoray.errors import ModelError, ResourceError, reason
from zoray.system import pulse

_LONGEST_SLEEP = 310.0
"""Most seconds that the hub's client sleeps before it asks again. The hub limits requests in windows of 300."""


class HubBusy(ResourceError, ModelError):
    """The model may well exist, so another replica can try again."""


def status_of(response: Any) -> int:
    """Return the HTTP status of a response, or 0 for None."""
    return int(getattr(response, "status_code", 0))


def is_busy(response: Any) -> bool:
    """Return whether a response says that the hub limits requests, or fails."""
    return status_of(response) == 429 or status_of(response) >= 500


def count_waits_as_progress() -> None:
    """Tell `pulse` whenever the hub's client is about to sleep, which it does for up to five minutes after a 429."""
    from huggingface_hub import get_session

    hooks = get_session().event_hooks["response"]
    if _note_wait not in hooks:
        hooks.insert(0, _note_wait)


def _note_wait(response: Any) -> None:
    if is_busy(response):
        pulse.begin_wait(_LONGEST_SLEEP)


@contextmanager
def telling_busy(model: str) -> Iterator[None]:
    """Raise `HubBusy` if the block fails for a busy hub. The libraries wrap that in errors such as "no such file"."""
    try:
        yield
    except HubBusy:
        raise
    except Exception as error:
        cause: BaseException | None = error
        while cause is not None:
            is_timeout = type(cause).__module__.startswith("httpx") and "Timeout" in type(cause).__name__
            if is_timeout or is_busy(getattr(cause, "response", None)):
                raise does_not_answer(model, cause) from error
            cause = cause.__cause__
        raise


def does_not_answer(model: str, error: BaseException) -> HubBusy:
    """Return the error for a model that only a busy hub has."""
    what = f"The Hugging Face hub does not answer, and this machine does not have {model}: {reason(error)}."
    return HubBusy(what, where="model", advice="Try again later, set HF_TOKEN, or name a local folder.")
