"""Lets a plain run have as many replicas as fit on the pods of its Deployment."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from actors.storage.scaling import scaled
from launch.kubernetes.api import RunObjects
from launch.kubernetes.sizing import pods_for, replicas_on
from launch.watching.client import RunClient
from zoray.errors import ZorayError
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig

_INTERVAL = 1.0


@dataclass
class PodFollower:
    """Scales a run to its worker pods. It runs beside `zoray train` in the head's pod.

    Attributes:
        started_job: File on the volume with the uid of the last Job that has started the workers.
        publish: Function that makes that file available to later heads, if there is no volume.
    """

    objects: RunObjects
    config: RunConfig
    pods_per_replica: int
    started_job: Path
    publish: Callable[[], None] = lambda: None
    _target: int | None = field(default=None, init=False)  # None until the workers are started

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
        if self._target is None:
            first_target = self._first_target()
            self._start_workers(first_target)
            self.publish()
            self._target = first_target
        target = max(1, replicas_on(self.objects.workers(), self.config, self.pods_per_replica))
        if target == self._target:
            return
        with suppress(ZorayError):  # the run is starting or ending
            run = RunClient(os.path.join(self.config.output_dir, self.config.run_name or ""))
            # Kubernetes chooses which pods go. Until their replicas have left, a lower target might end other ones.
            if run.status().own_replicas <= target:
                run.scale(target)
                self._target = target

    def _first_target(self) -> int:
        """Return the replicas with which this head's `zoray train --or-resume` begins."""
        folder = RunFolder.at(self.config.output_dir, self.config.run_name or "")
        return scaled(folder, self.config).replicas if folder.store.has_ledger() else self.config.replicas

    def _start_workers(self, replicas: int) -> None:
        """Ask for the run's replicas in a Job's first head. Later heads keep the number that they find."""
        job = os.environ["ZORAY_JOB_UID"]
        if self.started_job.exists() and self.started_job.read_text() == job:
            return
        # A new Deployment has 1 pod, and that of a finished run 0. Any other number is the user's.
        if self.objects.workers() <= 1:
            config = self.config.model_copy(update={"replicas": replicas})
            self.objects.scale_workers(pods_for(config, self.pods_per_replica))
        self.started_job.write_text(job)
