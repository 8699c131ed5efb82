"""Refuses to load a stored run's model where that could end a run: the kernel may kill any process, or the pod."""

from __future__ import annotations

import os
import shlex
import socket

from launch.terminal.console import size
from zoray.errors import ResourceError
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import JOB_CONFIG
from zoray.schema import RunConfig
from zoray.step.loading.shapes import BYTES_PER_NUMBER, parameter_bytes, quick_shapes
from zoray.system.devices import free_host_bytes

_SPARE_BYTES = 512 << 20
"""Room for activations, and for the machine's other processes."""


def weight_bytes(config: RunConfig) -> int:
    """Return the size of the run's whole model."""
    shapes = quick_shapes(config.model_keys)
    return int(sum(parameter_bytes(config.model_keys, shapes, BYTES_PER_NUMBER[config.dtype]).values()))


def needed_bytes(config: RunConfig) -> int:
    """Return the host memory of a process that loads the run's whole model to the CPU."""
    return weight_bytes(config) + _SPARE_BYTES


def require_room(folder: RunFolder, config: RunConfig) -> None:
    """Raise a `ResourceError` if the run's whole model does not fit into this machine's free memory.

    That is checked in a Ray job, in a run's pod, and while the run is in progress. Elsewhere the user may rely on swap.
    """
    if not (JOB_CONFIG in os.environ or "ZORAY_JOB" in os.environ or folder.store.in_progress()):
        return
    needed = needed_bytes(config)
    free = free_host_bytes()
    if needed > free:
        name = shlex.quote(folder.reference)
        raise ResourceError(
            f"Loading the model needs {size(needed)} of memory, and {size(max(free, 0))} are free. It could end a run.",
            where=socket.gethostname(),
            advice=(
                f"use a larger machine: `zoray copy {name} --to DIR` brings a stopped run there. "
                f"`zoray status {name}` shows its own evaluations, and an export needs little memory"
            ),
        )
