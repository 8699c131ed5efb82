"""`zoray delete --address`: deletes a run on the head, and its jobs in Ray's list."""

from __future__ import annotations

import shlex
import sys
from typing import Any

from launch.jobs import environment
from launch.jobs.advice import for_remote_user
from launch.jobs.job_client import ENDED, WRONG_USAGE, JobServer
from launch.results.delete import Deletion, confirm, left_probes
from zoray.errors import RunError
from zoray.ledger.store.base import CONFIG
from zoray.plurals import counted
from zoray.run.folder import RunFolder


def delete(run: str, yes: bool, output_dir: str, address: str, runtime_env: dict[str, Any]) -> None:
    """Have the head say what goes, ask on this machine unless `yes`, and have the head delete it.

    Raises:
        RunError: The run is in progress, or the user has not agreed.
        SystemExit: The head has refused. This has its exit status.
    """
    server = JobServer(address)
    folder = server.folder(run, output_dir)
    jobs = server.jobs_in(folder)
    if any(job["status"] not in ENDED for job in jobs):
        advice = f"stop it with `{shlex.join(['zoray', 'stop', run, '--address', server.address])}`, and let it end"
        raise RunError(f"{run} is in progress.", where=server.address, advice=advice)
    runtime_env = environment.of_run(server, run, runtime_env)

    def on_head(*options: str) -> None:
        words = ["job", "delete", *options, *(["--missing-ok"] if jobs else []), "--", folder]
        output, status = server.run_command(*words, runtime_env=runtime_env)
        if status == WRONG_USAGE:
            server.check_version(runtime_env)
        if output:
            print(for_remote_user(output, server.address), file=sys.stderr if status else sys.stdout, flush=True)
        if status:
            raise SystemExit(status)

    on_head()
    if jobs:
        print(f"this deletes {counted(len(jobs), 'job')} of {run} from Ray's list", flush=True)
    if not yes:
        confirm()
    on_head("--yes")
    for job in jobs:
        server.delete(job["submission_id"])


def delete_on_head(run: str, yes: bool, missing_ok: bool) -> None:
    """Say what would go, or with `yes` delete it.

    Args:
        missing_ok: Whether the run may have no folder, as after a job that has failed to start.
    """
    folder = RunFolder.at(run)
    probes = left_probes(folder)
    if (missing_ok or probes) and not folder.store.has(CONFIG) and not folder.store.has_ledger():
        if not yes:
            print(f"the head has no run in {run}")
        for name, proof in probes.items() if yes else ():
            folder.store.remove(name, proof)
        return
    deletion = Deletion(RunFolder.find(run, to_change=True))
    if yes:
        deletion.carry_out()
    else:
        deletion.announce()
