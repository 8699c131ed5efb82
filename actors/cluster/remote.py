"""Makes Ray actors of Zoray's classes."""

from __future__ import annotations

from typing import Any

import ray

from zoray.own_process import OwnProcess


def remote_class(cls: type) -> Any:
    """Return `ray.remote(cls)`, for a worker whose path may begin with a user's own `actors` or `launch`.

    A worker unpickles the bases of its class in order, so it imports `zoray.own_process` before the module of `cls`.
    Unlike Ray's `worker_process_setup_hook`, this needs no runtime environment, and no say in who calls `ray.init`.
    """
    return ray.remote(type(cls.__name__, (OwnProcess, cls), {"__module__": cls.__module__}))
