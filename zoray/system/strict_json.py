"""JSON that any parser reads. Python's `json` writes `NaN` and `Infinity`, which the standard does not have."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any


def dumps(value: object, **options: Any) -> str:
    """Return what `json.dumps` does with these options, but with null for each number that is not finite."""
    with suppress(ValueError):
        return json.dumps(value, allow_nan=False, **options)
    return json.dumps(json.loads(json.dumps(value, **options), parse_constant=lambda _: None), **options)


def dumps_exactly(value: object) -> str:
    """Return JSON with the texts "NaN", "Infinity" and "-Infinity", which pydantic reads back into a float field."""
    return json.dumps(json.loads(json.dumps(value), parse_constant=str))
