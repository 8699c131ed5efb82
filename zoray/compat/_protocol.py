"""The state machine's settings as 0.3.0 read them, when `Settings.sites` alone made steps follow sites."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zoray._core.protocol.state import Settings, State


def following_sites(current: Callable[..., State]) -> Callable[..., State]:
    """Let `initial_state` take settings that have `sites`, and no `attend`."""

    @functools.wraps(current)
    def initial_state(settings: Settings, *arguments: Any, **keywords: Any) -> State:
        if settings.sites and settings.attend is type(settings).__dataclass_fields__["attend"].default:
            from zoray._core.protocol.attendance import follow_sites

            settings = replace(settings, attend=follow_sites, eval_unit="sites")
        return current(settings, *arguments, **keywords)

    return initial_state
