"""Reads a schedule of batches, `batch_size: {0: 16, 200: 64}` or the same in `directions`, and counts its steps.

It also checks the keys `grow` and `max_batch_size`. `zoray.step.pacing.pace` follows all of them in a run.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from fractions import Fraction
from itertools import pairwise
from typing import Any, Literal, NamedTuple, get_args

from pydantic_core import PydanticCustomError

from zoray.ledger.commits import MAX_DIRECTIONS
from zoray.schema.names import meant
from zoray.schema.plan import Plan
from zoray.schema.section import invalid

Grow = Literal["replicas", "noise"]
"""What a growing batch follows."""

LARGEST_SIZES = {"batch_size": Plan.largest_size, "directions": MAX_DIRECTIONS}
"""The keys that take a schedule, each with the limit of its sizes."""

STEP = re.compile(r"[0-9](_?[0-9]){0,9}")
"""A step as text, which is what keys are in a run file and in JSON."""

_EXAMPLE = "{0: 16, 200: 64}"


class Span(NamedTuple):
    """The steps that an entry of a schedule is in force for. `steps` is 0 if the run has ended before `first`."""

    first: int
    size: int
    steps: int


class BatchSchedule(NamedTuple):
    """The value of a key that has several sizes.

    Attributes:
        sizes: Ascending pairs of a step and the size from there on. The first is for step 0, and neighbors differ.
    """

    key: str
    sizes: tuple[tuple[int, int], ...]

    @classmethod
    def read(cls, key: str, value: Mapping[Any, object]) -> BatchSchedule:
        """Return the schedule in a key's value, or raise `invalid`."""
        sizes: dict[int, int] = {}
        for written, size in value.items():
            step = _step(key, written)
            if step in sizes:
                raise invalid(f"{key}.{written}", f"{key} has step {step} twice.", "Keep one of them.")
            sizes[step] = _size(key, written, size)
        if 0 not in sizes:
            advice = f"Begin with the first size, as in {_EXAMPLE}. On the command line, add {key}.0=16."
            raise invalid(key, f"The schedule in {key} has no size for step 0.", advice)
        entries = sorted(sizes.items())
        changes = [entry for before, entry in pairwise(entries) if entry[1] != before[1]]
        return cls(key, (entries[0], *changes))


def with_first_sizes(given: dict[str, Any]) -> dict[str, Any]:
    """Return a run file's keys with the first size in place of each schedule, since defaults follow from that."""
    first = {}
    for key in LARGEST_SIZES.keys() & given.keys():
        with suppress(PydanticCustomError):  # the key's own check reports it, together with the faults of other keys
            first[key] = first_size(key, given[key])
    return given | first


def first_size(key: str, value: object) -> object:
    """Return the size of step 0 if a key's value is a schedule, and else the value. Raise `invalid` for a wrong one."""
    if isinstance(value, Mapping):
        return BatchSchedule.read(key, value).sizes[0][1]
    if isinstance(value, list | tuple) or (isinstance(value, str) and ":" in value):
        raise _wrong_form(key, f"{key} is {value!r:.60}; it must be a whole number, or a mapping of steps to sizes.")
    return value


def schedules_in(given: Mapping[str, Any]) -> list[BatchSchedule]:
    """Return the schedules among a run file's keys. One that has a single size is a plain number."""
    schedules = [BatchSchedule.read(key, given[key]) for key in LARGEST_SIZES if isinstance(given.get(key), Mapping)]
    return [schedule for schedule in schedules if len(schedule.sizes) > 1]


def spans(sizes: Mapping[int, int], max_steps: int, worth: Callable[[int], Fraction]) -> list[Span]:
    """Return a span for each entry of a schedule, in a run whose step of a size makes the progress `worth(size)`."""
    left = Fraction(max_steps)
    result = []
    for (first, size), end in zip(sizes.items(), [*list(sizes)[1:], None], strict=True):
        steps = max(0, math.ceil(left / worth(size)))
        if end is not None:
            steps = min(steps, end - first)
        left -= steps * worth(size)
        result.append(Span(first, size, steps))
    return result


def read_grow(value: object) -> object:
    """Return the value of the key `grow`, with true and false spelled out, or raise `invalid`."""
    if isinstance(value, bool):
        return "replicas" if value else None
    if value not in (None, *get_args(Grow)):
        close = meant(value, get_args(Grow))
        advice = f"Did you mean {close}?" if close else "null turns it off, and max_batch_size limits it."
        raise invalid("grow", f"grow is {value!r:.60}; it must be replicas or noise.", advice)
    return value


def check_growth(grow: Grow | None, max_batch_size: int | None, plan: Callable[[], Plan], estimator: str) -> None:
    """Raise `invalid` unless `grow` and `max_batch_size` fit the run's first step."""
    if grow is None and max_batch_size is None:
        return
    first = plan()
    if first.size_key is None:
        name = "grow" if grow else "max_batch_size"
        what = f"With estimator {estimator}, the steps of this run have one size."
        raise invalid(name, what, f"Leave {name} out. {name}=null removes it from a file's keys.")
    if max_batch_size is not None and max_batch_size < first.examples:
        what = f"max_batch_size is {max_batch_size}, and the first step has {first.examples} examples."
        raise invalid("max_batch_size", what, f"Raise it to {first.examples} or more, or lower {first.size_key}.")
    if grow == "noise" and len(first.passes) < 2:
        what = "grow: noise measures how the passes of a step differ, and the first step has one."
        raise invalid("grow", what, f"Set grow to replicas, or {first.more_passes}.")


def _step(key: str, written: object) -> int:
    if type(written) in (int, str) and STEP.fullmatch(str(written)):
        return int(str(written))
    what = f"{key} has the step {written!r:.60}; a step is a whole number from 0 on, of at most 10 digits."
    raise _wrong_form(key if "." in str(written) else f"{key}.{written}", what)  # a dot would part the key's path


def _size(key: str, step: object, size: object) -> int:
    limit = LARGEST_SIZES[key]
    if type(size) is int and 1 <= size <= limit:
        return size
    what = f"{key} is {size!r:.60} from step {step}; it must be a whole number from 1 to {limit:,}."
    raise invalid(f"{key}.{step}", what, "Write the size in digits, without quotes, or leave the entry out.")


def _wrong_form(place: str, what: str) -> PydanticCustomError:
    key = place.partition(".")[0]
    advice = f"Write `{key}: {_EXAMPLE}`, with a space after each colon. In a shell: '{key}={_EXAMPLE}'."
    return invalid(place, what, advice)
