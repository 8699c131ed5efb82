"""How many replicas a run with `grow: noise` asks for."""

from __future__ import annotations

import math
import os

from zoray._core.protocol.state import State


def replicas_for_noise(state: State, shards: int) -> int:
    """Return the replicas, for each owner, that run the step in progress at once. It is 0 unless the batch has grown.

    Args:
        shards: Number of processes of a replica.
    """
    pacing = state.settings.pacing
    if pacing is None or state.extent is None or state.extent.size <= pacing.scheduled(state.step):
        return 0
    replicas = math.ceil(state.extent.size / (pacing.first.pass_width * shards))
    # Ray's autoscaler adds all machines or none, so a request beyond the cluster's limit would get nothing at first.
    limit = os.environ.get("ZORAY_MAX_REPLICAS", "")
    return min(replicas, int(limit)) if limit.isdecimal() else replicas
