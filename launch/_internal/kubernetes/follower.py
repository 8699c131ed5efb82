"""Lets a plain run have as many replicas as fit on the pods of its Deployment."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from actors._internal.storage.scaling import scaled
from launch._internal.kubernetes.api import RunObjects
from launch._internal.kubernetes.sizing import pods_for, replicas_on
from launch._internal.watching.client import RunClient
from zoray._core.run.folder import RunFolder
from zoray._core.schema import RunConfig
from zoray.errors import ZorayError

_INTERVAL = 1.0


class PodFollower:
    """Scales a run to its worker pods. It runs beside `zoray train` in the head's pod.

    Args:
        started_job: File on the volume with the uid of the last Job that has started the workers.
        publish: Function that makes that file available to later heads, if there is no volume.
    """

    def __init__(
        self,
        objects: RunObjects,
        config: RunConfig,
        pods_per_replica: int,
        started_job: Path,
        publish: Callable[[], None] = lambda: None,
    ) -> None:
        self._objects = objects
        self._config = config
        self._pods_per_replica = pods_per_replica
        self._started_job = started_job
        self._publish = publish
        self._has_started = False
        self._target = config.replicas

    def run(self) -> NoReturn:
        """Follow the Deployment forever. The run goes on while the API server fails."""
        warned = False
        while True:
            try:
                self.look()
                warned = False
            except (ZorayError, OSError) as error:
                if not warned:
                    print(f"warning: the run cannot follow its pods: {error}", file=sys.stderr)
                warned = True
            time.sleep(_INTERVAL)

    def look(self) -> None:
        """Pass a change of the number of pods on to the run.

        Raises:
            ResourceError: The API server has failed.
        """
        if not self._has_started:
            self._target = self._first_target()
            self._start_workers()
            self._publish()
            self._has_started = True
        target = max(1, replicas_on(self._objects.workers(), self._config, self._pods_per_replica))
        if target == self._target:
            return
        with suppress(ZorayError):  # the run is starting or ending
            run = RunClient(os.path.join(self._config.output_dir, self._config.run_name or ""))
            # Kubernetes chooses which pods go. Until their replicas have left, a lower target might end other ones.
            if run.status().own_replicas <= target:
                run.scale(target)
                self._target = target

    def _first_target(self) -> int:
        """Return the replicas with which this head's `zoray train --or-resume` begins."""
        folder = RunFolder.at(self._config.output_dir, self._config.run_name or "")
        return scaled(folder, self._config).replicas if folder.store.has_ledger() else self._config.replicas

    def _start_workers(self) -> None:
        """Ask for the run's replicas in a Job's first head. Later heads keep the number that they find."""
        job = os.environ["ZORAY_JOB_UID"]
        if self._started_job.exists() and self._started_job.read_text() == job:
            return
        # A new Deployment has 1 pod, and that of a finished run 0. Any other number is the user's.
        if self._objects.workers() <= 1:
            config = self._config.model_copy(update={"replicas": self._target})
            self._objects.scale_workers(pods_for(config, self._pods_per_replica))
        self._started_job.write_text(job)
