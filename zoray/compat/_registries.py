"""The registries of release 0.3.0. They import no part, so a program can add one before the schema is built."""

from __future__ import annotations

from collections.abc import Mapping
from pkgutil import resolve_name
from typing import Any

from zoray._core.lookup import registry


class _Released(registry.Registry):
    """One of today's registries. What a program adds reaches it, and its own entries come in their released form."""

    def __init__(self, today: registry.Registry, released: Mapping[str, str]) -> None:
        self.data = today.data
        self._released = {today.data.get(name): f"zoray.compat.{path}" for name, path in released.items()}

    def __getitem__(self, name: str) -> Any:
        entry = self.data[name]
        return resolve_name(self._released.get(entry, entry)) if isinstance(entry, str) else entry


ESTIMATORS = _Released(registry.ESTIMATORS, {"spsa": "_estimators:Spsa", "backprop": "_estimators:Backprop"})
registry.ESTIMATOR_VARIANTS.setdefault("hybrid", "zoray.compat._estimators:Hybrid")
ESTIMATOR_VARIANTS = _Released(
    registry.ESTIMATOR_VARIANTS,
    {
        "two_sided": "_estimators:TwoSided",
        "two_sided_with_curvature": "_estimators:TwoSidedWithCurvature",
        "one_sided": "_estimators:OneSided",
    },
)
OPTIMIZERS = _Released(registry.OPTIMIZERS, {"adamw": "_optimizers:AdamW", "muon": "_optimizers:Muon"})
LOSSES = _Released(
    registry.LOSSES,
    {"likelihood": "_losses:Likelihood", "policy_gradient": "_losses:PolicyGradient", "dpo": "_losses:Dpo"},
)
