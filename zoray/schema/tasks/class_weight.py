"""The key `task.class_weight`, which both forms of a classification have."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BeforeValidator

from zoray.schema.prompt import label_text
from zoray.schema.section import invalid, key

_KEY = "task.class_weight"
_SMALLEST = 1e-12
_LARGEST = 1e12


def _parsed(value: Any) -> Any:
    """Return the key's value with labels as texts and weights as floats, or None if it has no weight."""
    if value is None or (isinstance(value, str) and value == "balanced"):
        return value
    if not isinstance(value, dict):
        advice = "Write balanced, or labels with their weights: {rare: 10, common: 1}."
        raise invalid(_KEY, f"{_KEY} is {value!r:.60}.", advice)
    weights = {}
    for label, weight in value.items():
        if isinstance(weight, bool) or not isinstance(weight, int | float) or not _SMALLEST <= weight <= _LARGEST:
            advice = f"Write a number from {_SMALLEST:g} to {_LARGEST:g}. To leave a class out, remove its rows."
            raise invalid(_KEY, f"In {_KEY}, the weight of {label!r:.60} is {weight!r:.60}.", advice)
        if label_text(label) in weights:
            raise invalid(_KEY, f"{_KEY} has the class {label!r:.60} twice.", "Name each class once.")
        weights[label_text(label)] = float(weight)
    return weights or None


ClassWeight = Annotated[Literal["balanced"] | dict[str, float] | None, BeforeValidator(_parsed)]


def class_weight_key() -> Any:
    """Declare the key in a section."""
    description = (
        "Weight of each class in the training loss, as in scikit-learn: `balanced`, or labels with weights, as "
        "`{fault: 10}`, where other classes have 1 (docs/tasks.md)."
    )
    return key(None, description, fixed=True)
