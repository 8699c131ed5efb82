"""Stops a submitted run by stopping its Ray job, so that Ray lists it as STOPPED and not as FAILED."""

from __future__ import annotations

import json
import os
import sys
import time

from launch.jobs import published
from launch.jobs.job_client import ADDRESS_VARIABLE, ENDED, STOP_SIGNAL_VARIABLE, Job, JobServer
from launch.runtime.signals import on_signal
from zoray.errors import reason

STOP_SIGNAL = "SIGINT"
"""What Ray sends to a run's job. SIGTERM would mean that its machine is taken away, and guests would go on."""

_TIMEOUT = 30.0


def stop_job(server: JobServer, job: Job) -> bool:
    """Stop a run's job if that stops the run as `zoray stop` on the head does. Return whether it was stopped."""
    variables = (job.get("runtime_env") or {}).get("env_vars") or {}
    if variables.get(STOP_SIGNAL_VARIABLE) != STOP_SIGNAL:  # KubeRay or `ray job submit` has started it
        return False
    # Ray sends its signal only once, so the job must have its handler by then.
    deadline = time.monotonic() + _TIMEOUT
    while job["status"] not in ENDED and not server.published(job, published.FOLDER):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.5)
        job = server.job(job["submission_id"])
    if job["status"] in ENDED or server.published(job, published.NOT_LEADING):
        return False
    status = server.run_status(job)
    if status is not None and status.state == "stopping":  # a second request ends the run at once
        return False
    server.stop(job["submission_id"])
    return True


def stop_own_job() -> None:
    """Have Ray stop this job if `zoray submit` or `resume` has started it. Its run was stopped through its store."""
    if ADDRESS_VARIABLE not in os.environ or os.environ.get(STOP_SIGNAL_VARIABLE) != STOP_SIGNAL:
        return
    from ray.job_submission import JobSubmissionClient

    job = json.loads(os.environ["RAY_JOB_CONFIG_JSON_ENV_VAR"])["metadata"]["job_submission_id"]
    with on_signal(lambda: None) as signals:
        try:
            JobSubmissionClient(os.environ["RAY_ADDRESS"]).stop_job(job)
        except Exception as error:  # Ray's client has many kinds
            print(f"note: Ray will list this stopped run as FAILED: {reason(error)}", file=sys.stderr)
            return
        deadline = time.monotonic() + _TIMEOUT
        while not signals and time.monotonic() < deadline:
            time.sleep(0.05)
