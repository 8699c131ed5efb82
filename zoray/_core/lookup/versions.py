"""The one place that chooses between today's code and the frozen code of `rules_1` to `rules_5`.

A run keeps the `data_rules` and `model_rules` that it began with. Today's code implements the newest rules alone, and
marks what an older run needs in another form. That form is imported on first use.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any, TypeVar, cast

_Function = TypeVar("_Function", bound=Callable[..., Any])

ANY_RULES = sys.maxsize
"""The rules of a call that runs today's code in every run. A change to that code must give it the run's own rules."""


def versioned(
    by: str,
    rules_1: str | None = None,
    rules_2: str | None = None,
    rules_3: str | None = None,
    rules_4: str | None = None,
    rules_5: str | None = None,
) -> Callable[[_Function], _Function]:
    """Return a decorator that sends the calls of older runs to a frozen function with the same parameters.

    Args:
        by: The parameter that holds the version, or its attribute, as in `config.model_rules` or `self.rules`.
        rules_1: The frozen function, as `module:function` within `zoray.compat.rules_1`.
        rules_2: One within `zoray.compat.rules_2`. It also serves older versions that have none of their own.
        rules_3: One within `zoray.compat.rules_3`, likewise.
        rules_4: One within `zoray.compat.rules_4`, likewise.
        rules_5: One within `zoray.compat.rules_5`, likewise.
    """
    parameter, _, attribute = by.partition(".")
    frozen: dict[int, str] = {}
    for last, function in ((5, rules_5), (4, rules_4), (3, rules_3), (2, rules_2), (1, rules_1)):
        if function:
            frozen |= dict.fromkeys(range(1, last + 1), f"rules_{last}.{function}")

    def decorate(current: _Function) -> _Function:
        position = list(inspect.signature(current).parameters).index(parameter)

        @functools.wraps(current)
        def call(*arguments: Any, **keywords: Any) -> Any:
            given = arguments[position] if position < len(arguments) else keywords.get(parameter)
            version = getattr(given, attribute, None) if attribute else given
            name = frozen.get(version) if isinstance(version, int) else None
            return (frozen_part(name) if name else current)(*arguments, **keywords)

        return cast(_Function, call)

    return decorate


def follow_rules(instance: object, version: int) -> None:
    """Give a new object of an older run the frozen methods of its class. Those of a user's subclass still win."""
    if version == 1:
        instance.__class__ = frozen_part("rules_1._encoders:frozen_class")(type(instance))


@functools.cache
def frozen_part(name: str) -> Any:
    """Return `module:name` of `zoray.compat`. Besides old rules, that has a few features which get no more work."""
    return resolve_name(f"zoray.compat.{name}")
