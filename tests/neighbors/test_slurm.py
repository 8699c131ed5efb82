"""configs/slurm.sbatch on a real Slurm."""

from benchmarks.elasticity.slurm import measure
from benchmarks.support.slurm import PROGRAMS
from tests.neighbors.servers import MARKS, apart, of_debian

pytestmark = MARKS


def test_requeued_jobs_leave_the_ledger_of_an_undisturbed_run(tmp_path):
    of_debian(PROGRAMS, "slurmctld slurmd slurm-client munge")
    requeue_all(tmp_path)


@apart
def requeue_all(folder):
    *_, run = measure(folder)
    assert run.values["ledger"] == "identical"
    outputs = "".join(path.read_text() for path in folder.glob("zoray-*.out"))
    assert "is silent" not in outputs and "Traceback" not in outputs
