"""The section `privacy`, and the default number of a private step's parts.

The functions take every run, and do nothing for one that they do not concern.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import field_validator

from zoray.schema import section
from zoray.schema.estimators import backpropagates
from zoray.schema.section import Section, refuse_credentials

_LEAST_PART = {"batch_size": 128, "per_direction_batch_size": 8}
"""Least number of examples in a part by default, by the key of the sample's size. Each part writes a whole gradient."""

_MOST_DEFAULT_PARTS = 16


class PrivacyConfig(Section):
    """Differential privacy for each row of the training data, or each `unit` (docs/privacy.md)."""

    epsilon: float = section.key(
        ..., "Privacy budget of the whole run. Lower is more private.", fixed=True, ge=0.1, le=50
    )
    delta: float = section.key(1e-5, "The δ of (ε, δ); keep it well below 1 / rows.", fixed=True, ge=1e-10, lt=1)
    clip: float = section.key(1.0, "Limit of the norm of each example's gradient.", fixed=True, ge=1e-6, le=1e6)
    unit: str | None = section.key(
        None,
        "Column that names a row's owner, such as a patient. Epsilon holds for all its rows.",
        fixed=True,
        min_length=1,
    )
    parts: int = section.key(
        1,
        "Number of replicas that can share a step, at each site. Default: one for each 128 of `batch_size` or 8 of "
        "`per_direction_batch_size`, up to 16; with `pass_seconds`, 1.",
        fixed=True,
        ge=1,
        le=256,
    )
    key: str | None = section.key(
        None, "Folder or bucket with the secret key and its spent budget, from `zoray keygen`.", min_length=1
    )
    public_eval: bool = section.key(False, "Whether the held-out data are public, so exact scores may be reported.")
    pass_seconds: float | None = section.key(
        None, "Each pass waits for a multiple of this time, so that its duration hides the sample.", gt=0, le=1500
    )

    @field_validator("key")
    @classmethod
    def _has_no_credentials(cls, value: str | None) -> str | None:
        return refuse_credentials(value, "privacy.key")


def with_default_parts(given: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a run, which have all other defaults, with that of `privacy.parts`."""
    privacy = given.get("privacy")
    if not isinstance(privacy, Mapping) or privacy.get("parts") is not None:
        return given
    return given | {"privacy": {**privacy, "parts": _default_parts(given, privacy.get("pass_seconds"))}}


def _default_parts(given: Mapping[str, Any], pass_seconds: object) -> int:
    key = "batch_size" if backpropagates(given.get("estimator")) else "per_direction_batch_size"
    size = given.get(key)
    if pass_seconds is not None or not isinstance(size, int):
        return 1  # each part would wait for a time that was chosen for a whole step
    return max(1, min(_MOST_DEFAULT_PARTS, size // _LEAST_PART[key]))


def begun_privacy(begun: Any, config: Any) -> dict[str, PrivacyConfig]:
    """Return the section `privacy` of a `RunConfig` with the parts that its run began with, in place of the default."""
    privacy = config.privacy
    if privacy is None or begun.privacy is None or privacy.parts != _default_parts(vars(config), privacy.pass_seconds):
        return {}
    return {"privacy": privacy.model_copy(update={"parts": begun.privacy.parts})}


def hiding_key(given: Mapping[str, Any]) -> str | None:
    """Return the key that hides a run's data from all that the run sends or stores, if it has one."""
    return next((name for name in ("sites", "privacy") if given.get(name) is not None), None)
