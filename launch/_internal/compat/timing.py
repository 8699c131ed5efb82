"""`launch.doctor.timing` of release 0.3.0, which took an estimator."""

from __future__ import annotations

from launch._internal.doctor.hardware import time_worker
from zoray._core.batches import Batches
from zoray._core.replica import Replica
from zoray._core.step import Worker
from zoray.compat._estimators import Estimator, as_recipe


def time_step(replica: Replica, estimator: Estimator, batches: Batches, learning_rate: float) -> str:
    """Run a step's first passes and two updates, and describe their time."""
    return time_worker(Worker(as_recipe(estimator), replica, batches), learning_rate)
