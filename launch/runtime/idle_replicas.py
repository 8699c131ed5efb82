"""Tells who asks for more replicas than a step has work for which keys would give all of them work."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress

from actors.storage.scaling import busy_replicas
from zoray.errors import ConfigError
from zoray.run_file.load import with_overrides
from zoray.schema import RunConfig
from zoray.schema.pass_size import PASS_SIZE_KEYS
from zoray.step.loading.kinds import memory_kind
from zoray.step.pacing.pace import Pacing, growth_helps


def most_busy(config: RunConfig) -> int:
    """Return the replicas that the largest step can have work for."""
    pacing = Pacing.of(config)
    return busy_replicas(config, max(pacing.most_passes(step) for step in (0, *dict(pacing.later_sizes))))


def idle_notes(config: RunConfig, replicas: int) -> list[str]:
    """Return a note if a new run has no work for some replicas. Its last line has the keys to add to the command."""
    busy = most_busy(config)
    if replicas <= busy:
        return []
    note = f"only {busy} of {replicas} replicas work at a time: {more_work(config)}"
    if keys := keys_for(config, replicas):
        note += f". These keys give all {replicas} work (docs/scaling.md):\n  {' '.join(keys)}"
    return [note]


def more_work(config: RunConfig) -> str:
    """Return advice on how to give more replicas work."""
    if config.grow and config.max_batch_size:
        return "raise max_batch_size"
    if config.grow or not growth_helps(config):
        return config.plan.more_passes
    return f"add grow=replicas, so that the batch follows them, or {config.plan.more_passes}"


def keys_for(config: RunConfig, replicas: int) -> list[str]:
    """Return the overrides with which a step has a pass for each replica, or none if no keys would help."""
    if _has_work_for(config, replicas):
        return []
    passes = replicas * memory_kind(config).full_passes
    for keys in _choices(config, passes):
        with suppress(ConfigError):  # this kind of run cannot have them
            if _has_work_for(with_overrides(config, keys), replicas):
                return keys
    return []


def _has_work_for(config: RunConfig, replicas: int) -> bool:
    return replicas <= most_busy(config)


def _choices(config: RunConfig, passes: int) -> Iterator[list[str]]:
    """Yield overrides that give a step this many passes, the best first. The batch stays if it can be divided."""
    plan = config.plan
    if config.privacy:
        yield [f"privacy.parts={passes}"]
    elif config.grow and config.max_batch_size:
        yield [f"max_batch_size={math.ceil(passes * plan.pass_width * plan.examples / plan.size)}"]
    elif pass_key := PASS_SIZE_KEYS.get(config.estimator):
        step, size = max([(0, plan.size), *config.later_sizes], key=lambda entry: entry[1])
        size_key = f"{plan.size_key}.{step}" if config.later_sizes else plan.size_key
        # Both keys, since the default of one may follow the other.
        keys = [f"{size_key}={max(size, passes)}", f"{pass_key}={max(1, size // passes)}"]
        if config.max_batch_size and size < passes:
            keys.append("max_batch_size=null")
        if not config.delay:
            yield [*keys, "delay=1"]  # the passes need not divide evenly then, so machines may come and go
        yield keys
