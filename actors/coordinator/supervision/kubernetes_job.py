"""The RayJob or Job of Kubernetes in whose pod this process runs, and what that changes in our advice.

Its cluster ends with it. So `zoray resume` there would start a job that Kubernetes cuts off, and never restarts.
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass

from zoray.run.folder import RunFolder

JOB_VARIABLE = "ZORAY_JOB"
"""Environment variable in a run's pods with the kind and name of its object, such as `rayjob/first`."""


@dataclass(frozen=True, slots=True)
class KubernetesJob:
    """A RayJob, or the Job of a plain run.

    Attributes:
        kind: "rayjob" or "job".
        name: Its name, which is also that of its run and its ConfigMap.
    """

    kind: str
    name: str
    namespace: str

    def __str__(self) -> str:
        return f"{self.kind}/{self.name}"

    @property
    def delete_command(self) -> str:
        """Return the command after which `kubectl apply` starts the job again, also with a changed run file."""
        return f"kubectl -n {self.namespace} delete {self} configmap/{self.name}"


def job_of(folder: RunFolder) -> KubernetesJob | None:
    """Return the job that this pod belongs to, if that is the job of this run."""
    job = _own_job()
    return job if job is not None and job.name == folder.name else None


def how_to_continue(folder: RunFolder) -> str:
    """Return advice on how to continue a run that has ended."""
    if job := job_of(folder):
        return f"to continue it once {job} has ended, `{job.delete_command}`, and apply its objects again"
    return f"`zoray resume {folder.reference}` continues it"


def how_it_goes_on(folder: RunFolder) -> str:
    """Return who continues a run after its head is evicted."""
    if job := job_of(folder):
        return f"the next head of {job} continues it"
    return how_to_continue(folder)


def warn_if_unscheduled() -> None:
    """Warn a user who starts a run by hand on the cluster of a Kubernetes job."""
    if job := _own_job():
        print(
            f"warning: this cluster is deleted when {job} has ended, also under this run, and nothing restarts it. "
            f"Give a new run objects of its own with `zoray render`. To continue {job.name}, `{job.delete_command}`, "
            "and apply its objects again",
            file=sys.stderr,
        )


def _own_job() -> KubernetesJob | None:
    kind, _, name = os.environ.get(JOB_VARIABLE, "").partition("/")
    return KubernetesJob(kind, name, os.environ.get("POD_NAMESPACE", "zoray")) if name else None
