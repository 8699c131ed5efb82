"""configs/slurm.sbatch on a real Slurm, as an array of four jobs of which three fit on the node."""

import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import psutil

from benchmarks.elasticity.faults import beside_undisturbed, settings
from benchmarks.support.commands import rows, zoray
from tests.neighbors import slurm
from tests.neighbors.servers import MARKS, apart, of_debian
from tests.support.paths import MODEL, ROOT
from zoray.run.folder import RunFolder

pytestmark = MARKS

RUNNING = 3


def processes() -> dict[psutil.Process, str]:
    """Return the processes of all jobs, each with its job."""
    found = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error, KeyError):
            found[process] = "{SLURM_ARRAY_JOB_ID}_{SLURM_ARRAY_TASK_ID}".format(**process.environ())
    return found


def lead(run: Path) -> str:
    """Return the job that has the run's lock."""
    return processes()[psutil.Process(RunFolder(run).store.owner()["pid"])]


def running() -> list[str]:
    """Return the jobs that run."""
    return [job for job, state in slurm.jobs().items() if state == "RUNNING"]


def wait_for_all(run: Path, since: float) -> None:
    """Wait until all jobs that fit have worked for some steps."""

    def have_worked() -> bool:
        last = rows(run)[-5:]
        return len(last) == 5 and all(row["time"] > since and row["replicas"] == RUNNING for row in last)

    slurm.until(have_worked)


def requeue(run, jobs):
    """Requeue some jobs, and wait until they have exited and all places work again."""
    theirs = [process for process, job in processes().items() if job in jobs]
    slurm.command("scontrol", "requeue", ",".join(jobs))
    slurm.until(lambda: not any(process.is_running() for process in theirs))
    wait_for_all(run, time.time())


def test_requeued_jobs_leave_the_ledger_of_an_undisturbed_run(tmp_path):
    of_debian(slurm.PROGRAMS, "slurmctld slurmd slurm-client munge")
    requeue_all(tmp_path)


@apart
def requeue_all(folder):
    slurm.start(folder / "slurm", RUNNING)
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    keys = [*settings(folder), f"model={MODEL}", "directions=6", f"output_dir={folder / 'runs' / 'all'}"]
    script = str(ROOT / "configs" / "slurm.sbatch")
    array = slurm.command("sbatch", "--parsable", "--cpus-per-task=1", script, *keys, folder=folder)
    run = folder / "runs" / "all" / f"slurm-{array}"
    try:
        wait_for_all(run, 0.0)
        first_lead = lead(run)
        for guest in [job for job in running() if job != first_lead]:
            requeue(run, [guest])
        requeue(run, [first_lead])
        requeue(run, [lead(run)])
        requeue(run, running())
        assert zoray("stop", str(run), folder=folder).returncode == 0
        slurm.until(lambda: not slurm.jobs())
    finally:
        outputs = "".join(path.read_text() for path in sorted(folder.glob("zoray-*.out")))
        print(*(line for line in outputs.splitlines() if not line.startswith("step")), sep="\n")
    assert beside_undisturbed(SimpleNamespace(path=run), [*keys, "threads_per_replica=1"]) == "identical"
    assert "is silent" not in outputs and "Traceback" not in outputs
