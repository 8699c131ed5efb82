"""Lets Ray's agent measure a GPU that is not there. All else of Ray's metrics stays real."""

from pathlib import Path

from tests.support import hold

UTILIZATION = 0.55
BYTES = 3 << 30

_START = f"""
import sys
if any(word.endswith("dashboard/agent.py") for word in sys.orig_argv):
    import {__name__} as gpu
    gpu.install()
"""


def prepare(folder: Path) -> None:
    """Write the code for the agent's start into a folder on its PYTHONPATH."""
    (folder / "sitecustomize.py").write_text(_START)


def install() -> None:
    """Prepare an agent of Ray."""
    hold.after_import("ray.dashboard.modules.reporter.gpu_providers", _patch)


def _patch(providers) -> None:
    memory = {"memory_used": BYTES >> 20, "memory_total": 24 << 10, "processes_pids": {}}
    gpu = {"index": 0, "name": "A10", "uuid": "GPU-0", "utilization_gpu": round(100 * UTILIZATION), **memory}
    providers.GpuMetricProvider.get_gpu_usage = lambda _: [dict(gpu)]
