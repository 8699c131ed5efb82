"""Decorators with which a class or a function declares the members and arguments that it had in earlier releases.

They are at the definition, and not behind an old import path, because a program can get an object without any import:
as a result of a public call, or from Ray. Today's code uses none of these names, so a reader may skip them.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from enum import Enum
from operator import attrgetter
from pkgutil import resolve_name
from typing import Any, TypeVar, cast

_Class = TypeVar("_Class", bound=type)
_Callable = TypeVar("_Callable", bound=Callable[..., Any])


def old_members(**members: str) -> Callable[[_Class], _Class]:
    """Let programs read, set, call and override members of a class by their old names.

    Args:
        members: For each old name, today's name or dotted path; or `module:name` of a member that today's class lacks.
    """

    def decorate(cls: _Class) -> _Class:
        for old, new in members.items():
            if ":" in new:
                setattr(cls, old, resolve_name(new))
            else:
                _alias_member(cls, old, new)
        return cls

    return decorate


def old_arguments(**renamed: str) -> Callable[[_Callable], _Callable]:
    """Let a function or a dataclass take old keywords too, as in `old="new"`. A `metric` may be the flag `rewards`."""
    return _wrapping(functools.partial(_with_keywords, renamed=renamed))


def old_signature(adapter: str) -> Callable[[_Callable], _Callable]:
    """Let a function or a dataclass take an earlier list of parameters too, which `module:decorator` translates."""
    return _wrapping(resolve_name(adapter))


def _wrapping(wrap: Callable[[Any], Any]) -> Callable[[_Callable], _Callable]:
    def decorate(target: Any) -> Any:
        if not inspect.isclass(target):
            return wrap(target)
        cast(Any, target).__init__ = wrap(vars(target)["__init__"])
        return target

    return decorate


def _with_keywords(function: Callable[..., Any], renamed: dict[str, str]) -> Callable[..., Any]:
    parameters = list(inspect.signature(function).parameters)

    def converted(name: str, value: Any) -> Any:
        is_flag = name == "metric" and isinstance(value, bool)
        return resolve_name("zoray.compat._members:metric_of")(value) if is_flag else value

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if "metric" not in parameters and renamed.keys().isdisjoint(keywords):
            return function(*arguments, **keywords)
        # `dataclasses.replace` adds today's name to an old one, which must win.
        keywords = {renamed.get(name, name): keywords[name] for name in sorted(keywords, key=renamed.__contains__)}
        positional = [*map(converted, parameters, arguments), *arguments[len(parameters) :]]
        return function(*positional, **{name: converted(name, value) for name, value in keywords.items()})

    vars(call).update(_renamed=renamed, _forms=[function])  # for the check of released signatures
    return call


def _alias_member(owner: Any, old: str, new: str) -> None:
    def assign(self: object, value: Any) -> None:
        *path, name = new.split(".")
        setattr(functools.reduce(getattr, path, self), name, value)

    if inspect.isfunction(vars(owner).get(new)) or issubclass(owner, Enum):
        setattr(owner, old, getattr(owner, new))
    else:
        setattr(owner, old, property(attrgetter(new), assign))
    earlier = inspect.getattr_static(owner, "__init_subclass__")

    def mirror(subclass: type, /, **keywords: Any) -> None:
        """Give a subclass that overrides one of the two names the other name too."""
        earlier.__get__(None, subclass)(**keywords)
        members = vars(subclass)
        if old in members and new not in members:
            setattr(subclass, new, members[old])
        elif old not in members and inspect.isfunction(members.get(new)):
            setattr(subclass, old, members[new])

    owner.__init_subclass__ = classmethod(mirror)
