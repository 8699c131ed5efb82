"""How much of the machine this process may use, within its affinity and the quota of its cgroup."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

_ROOT = Path("/")


def logical_cpus() -> int:
    """Return the number of processes that can compute at once, counting each hardware thread."""
    return _within_quota(len(_allowed()))


def physical_cores() -> int:
    """Return the number of cores. Their second hardware threads add nothing to matrix products."""
    allowed = _allowed()
    try:
        folders = (_ROOT / f"sys/devices/system/cpu/cpu{number}/topology" for number in allowed)
        cores = len({(folder / "thread_siblings_list").read_text() for folder in folders})
    except OSError:  # no Linux, or a sandbox
        cores = min(len(allowed), psutil.cpu_count(logical=False) or len(allowed))
    return _within_quota(cores)


def _allowed() -> set[int]:
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set(range(os.cpu_count() or 1))


def _within_quota(count: int) -> int:
    """Round down: threads beyond the quota are throttled, and all others wait for them."""
    return max(1, math.floor(min([count, *_quotas()])))


def _quotas() -> Iterator[float]:
    """Yield the limits of this process's cgroup and of those above it, in CPUs."""
    for folder in cgroups("cpu"):
        # The files of cgroup v2, and of v1. Without a limit they say "max" and -1.
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):
                quota, period = (int(word) for name in names for word in (folder / name).read_text().split())
                if quota > 0:
                    yield quota / period


def cgroups(controller: str) -> Iterator[Path]:
    """Yield the folder of this process's cgroup, and those above it. A limit in any of them applies."""
    with suppress(OSError):
        for line in (_ROOT / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                own = Path(path.lstrip("/"))
                mount = _ROOT / "sys/fs/cgroup" / (controller if controllers else "")
                yield from (mount / folder for folder in (own, *own.parents))
