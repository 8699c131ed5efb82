"""The keys that choose the chat template, for the tasks that read chats."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import AfterValidator, JsonValue

from zoray.schema.section import invalid, key


def is_jinja(text: str) -> bool:
    """Return whether a text is a template itself, and not the name of one."""
    return "{{" in text or "{%" in text


def _require_jinja(value: str | None) -> str | None:
    if value is not None and not is_jinja(value):
        advice = "Give the template's text. Only a run file or the command line may name a file or a model."
        raise invalid("task.chat_template", f"{value[:60]!r} is no Jinja template.", advice)
    return value


Template = Annotated[str | None, AfterValidator(_require_jinja)]
Variables = dict[str, JsonValue] | None


def template_key() -> Any:
    """Declare `chat_template`."""
    description = (
        "A chat template in place of the model's: a Jinja file, a model that has one, or the text itself. The run's "
        "config.yaml and its exports keep the text."
    )
    return key(None, description, fixed=True)


def skip_key() -> Any:
    """Declare `skip_long_chats`."""
    description = (
        "Leave out and name the chats that exceed `max_length`, instead of cutting them. It is filled in with a "
        "default `max_length` that the model's context limits."
    )
    return key(False, description, fixed=True)


def variables_key() -> Any:
    """Declare `chat_template_kwargs`."""
    description = "Variables of the chat template, as `{enable_thinking: true}`. A column of this name wins."
    return key(None, description, fixed=True)
