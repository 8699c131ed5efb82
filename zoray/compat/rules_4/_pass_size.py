"""The size of a pass that samples, under `data_rules: 4`."""

from __future__ import annotations


def as_on_cpus(config: object) -> dict[str, int]:
    """Give a pass on GPUs the default that it has on CPUs."""
    return {}
