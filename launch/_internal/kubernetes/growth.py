"""What a batch that grows means for a run's pods: how many there may be, which of them work, and the head's size."""

from __future__ import annotations

import math
import sys

from launch._internal.kubernetes.templates import Object, container
from launch._internal.policy import policy_of
from zoray._core.pacing.pace import Pacing
from zoray._core.schema import RunConfig
from zoray.errors import ModelError

MANY_REPLICAS = 64
"""The replicas that a run is prepared for if nothing limits its batch."""

_FEW_MESSAGES = 16
"""Messages in a step up to which the template's head is taken as it is, and the model is not read."""

_SUMMING_CPUS = "8"
"""CPU limit of a head that sums much. A step's passes end together, and the coordinator adds them in threads."""

_MIB = 2**20


def most_passes(config: RunConfig) -> int | None:
    """Return the passes of the largest step that the run file allows, or None if its growth has no limit."""
    plans = [config.plan, *(config.plan.resized(size) for _, size in config.later_sizes)]
    scheduled = max(sum(map(bool, plan.passes)) for plan in plans)  # a pass without examples only waits for the others
    if not config.grow:
        return scheduled
    if config.max_batch_size is None:
        return None
    return max(scheduled, Pacing.of(config).largest_size // config.plan.pass_width)


def default_max_replicas(config: RunConfig) -> int:
    """Return the default of `--max-replicas`.

    With `grow: replicas`, only the user's `zoray scale` adds pods. With `grow: noise` the run asks for them itself, so
    it gets none beyond a limit that the user has written.
    """
    if not config.grow:
        return config.replicas
    without_limit = MANY_REPLICAS if config.grow == "replicas" else 0
    return max(config.replicas, most_passes(config) or without_limit)


def size_head(group: Object, config: RunConfig, replicas: int | None) -> None:
    """Give the head room for the messages of the largest step, if the template's is too small.

    Each process is sent a copy of the last commit, and each pass replies with about as many bytes. Both go through
    Ray's object store, and the coordinator holds them once more.

    Args:
        replicas: Most replicas that the run can have, or None if `kubectl scale` decides.
    """
    from zoray._core.loading.memory_plan import ledger_bytes

    replicas = replicas or max(config.replicas, MANY_REPLICAS if config.grow else 0)
    messages = policy_of(config).replica_groups() * max(most_passes(config) or 0, replicas * config.memory.shards)
    if messages <= _FEW_MESSAGES:
        return
    try:
        step_bytes = 2 * messages * (ledger_bytes(config.with_fixed_batch()) // config.max_steps)
    except ModelError as error:
        print(f"note: the head has its default size, as the model cannot be read here: {error.what}", file=sys.stderr)
        return
    if step_bytes <= int(group["rayStartParams"]["object-store-memory"]):
        return
    group["rayStartParams"]["object-store-memory"] = str(step_bytes)
    resources = container(group["template"])["resources"]
    mebibytes = 1024 * int(resources["limits"]["memory"].removesuffix("Gi")) + math.ceil(2 * step_bytes / _MIB)
    resources["requests"]["memory"] = f"{mebibytes}Mi"
    resources["limits"] = {"cpu": _SUMMING_CPUS, "memory": f"{mebibytes}Mi"}


def scaling_notes(config: RunConfig, replicas: int | None, autoscales: bool) -> list[str]:
    """Return what limits the work of more pods, and how to lift that limit.

    Args:
        replicas: As in `size_head`.
        autoscales: Whether Ray's autoscaler adds pods.
    """
    notes = []
    passes = most_passes(config)
    wanted = replicas or config.replicas
    if passes is not None and wanted > passes:
        notes.append(f"only {passes} of {wanted} replicas work at a time: {_more_work(config)}")
    elif passes is not None and replicas is None:
        notes.append(f"however many pods you add, at most {passes} replicas work at a time: {_more_work(config)}")
    if config.grow and autoscales:
        asker = "`grow: noise`" if config.grow == "noise" else "`zoray scale`"
        notes.append(f"{asker} gets pods for up to {wanted} replicas; --max-replicas changes that")
    elif config.grow == "noise":
        notes.append("`grow: noise` gets no pods without an autoscaler; `zoray status` says how many the run can use")
    return notes


def _more_work(config: RunConfig) -> str:
    """Return advice on how to give more replicas work."""
    if config.grow:
        return "raise max_batch_size"
    if not config.can_grow:
        return config.plan.more_passes
    return f"add grow=replicas, so that the batch follows them, or {config.plan.more_passes}"
