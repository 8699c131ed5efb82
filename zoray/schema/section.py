"""The base of all sections of the configuration.

Types are strict, unknown keys are errors, and every key has a description.
"""

from __future__ import annotations

from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field
from pydantic_core import PydanticCustomError

from zoray.errors import shorten
from zoray.system.files import has_keys, shown
from zoray.upload_names import with_submitted_names


class Section(BaseModel):
    """A part of the configuration."""

    model_config = ConfigDict(extra="forbid", strict=True, frozen=True, allow_inf_nan=False, protected_namespaces=())


def key(default: Any, description: str, *, fixed: bool | Literal["content"] = False, **limits: Any) -> Any:
    """Declare a configuration key.

    Args:
        default: The default value, or `...` if the key is required.
        description: Text for docs/configuration.md, which is generated.
        fixed: Whether the key decides what is computed, and so cannot change when a run is resumed. "content" marks a
            file that may be moved, but not changed.
        limits: Further arguments of `pydantic.Field`.

    Example:
        >>> class FewShot(zoray.TaskSection):
        ...     shots: int = zoray.key(2, "Number of solved examples in each prompt.", fixed=True, ge=0)
        >>> FewShot(kind="tasks:FewShot", train="train.jsonl").shots
        2
    """
    return Field(default, description=description, json_schema_extra={"fixed": fixed}, **limits)


def invalid(key: str, message: str, advice: str) -> PydanticCustomError:
    """Return an error for a validator to raise. Loading a run file adds the file and the line of the key."""
    return PydanticCustomError("invalid", "{message}", {"key": key, "message": message, "advice": advice})


def refuse_credentials(address: str | None, key: str) -> str | None:
    """Return the address, or raise an error if it contains credentials."""
    if address is not None and has_keys(address):
        what = f"The address {shown(address)} contains credentials, which config.yaml and logs would show."
        raise invalid(key, what, "Leave them out: they come from the environment (AWS_ACCESS_KEY_ID, ...) or ~/.aws.")
    return address


Paths = str | list[str]


def listed(paths: Paths | None) -> list[str]:
    """Return one path, several or none as a list."""
    return [paths] if isinstance(paths, str) else paths or []


def named(paths: Paths) -> str:
    """Return the paths as one text, for a message."""
    return shorten([with_submitted_names(shown(path)) for path in listed(paths)])


def check_paths(value: object, key: str, subject: str) -> None:
    """Raise `invalid` unless a key's value is a path or a list of paths. Messages call it `subject`."""
    for path in value if isinstance(value, list) and value else [value]:
        if not isinstance(path, str) or not path:
            advice = "Write a path, or a list of paths: ['a.jsonl', 'b.csv']."
            raise invalid(key, f"{subject} has {path!r:.60}, which is no path.", advice)
        refuse_credentials(path, key)
