"""The groups of a stored run that has no key `directions_per_group`, as those up to release 0.10.0."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zoray.schema.traits import Trait

_GROUP = 8
"""The group of `calibrated` and `find_rate`, if a pass was an equal part of it. Any other pass was a group itself."""


def size_of_groups(keys: Mapping[str, Any]) -> dict[str, int]:
    """Return that key for the unchecked content of a config.yaml, if it needs one."""
    width = keys.get("directions_per_pass")
    trainable = keys.get("trainable")
    is_recipe = keys.get("find_rate") or "calibrated" in (trainable if isinstance(trainable, Mapping) else [trainable])
    if "directions_per_group" in keys or not (is_recipe and keys.get("method") == "grouped" and type(width) is int):
        return {}
    is_own = Trait.BATCH_FOR_EACH_PASS in ((keys.get("inherited") or {}).get("traits") or ())
    return {"directions_per_group": width if is_own or width < 1 or _GROUP % width else _GROUP}
