"""What a batch that grows means for a run's pods: how many there may be, and which of them work."""

from __future__ import annotations

import math

from launch.runtime.idle_replicas import idle_notes, more_work, most_busy
from launch.runtime.speedup import gain_notes
from launch.runtime.traffic import MANY_REPLICAS, most_passes
from zoray.schema import RunConfig


def default_max_replicas(config: RunConfig) -> int:
    """Return the default of `--max-replicas`.

    With `grow: replicas`, only the user's `zoray scale` adds pods. With `grow: noise` the run asks for them itself, so
    it gets none beyond a limit that the user has written.
    """
    if not config.grow:
        return config.replicas
    without_limit = MANY_REPLICAS if config.grow == "replicas" else 0
    passes = most_passes(config)
    return max(config.replicas, math.ceil(passes / config.memory.shards) if passes else without_limit)


def scaling_notes(config: RunConfig, replicas: int | None, autoscales: bool) -> list[str]:
    """Return what the replicas gain, what limits the work of more pods, and how to lift that limit.

    Args:
        replicas: Most replicas that the run can have, or None if `kubectl scale` decides.
        autoscales: Whether Ray's autoscaler adds pods.
    """
    busy = most_busy(config)
    wanted = replicas or config.replicas
    expected = config.replicas if config.grow else wanted  # with growth, the most replicas are only a generous bound
    notes = gain_notes(config, expected) + idle_notes(config, expected)
    if expected <= busy < (replicas or MANY_REPLICAS):
        notes.append(f"however many pods you add, at most {busy} replicas work at a time: {more_work(config)}")
    if config.grow and autoscales:
        asker = "`grow: noise`" if config.grow == "noise" else "`zoray scale`"
        notes.append(f"{asker} gets pods for up to {wanted} replicas; --max-replicas changes that")
    elif config.grow == "noise":
        notes.append("`grow: noise` gets no pods without an autoscaler; `zoray status` says how many the run can use")
    return notes
