"""On a real Ray, the batch follows `scale(grow=True)`, and its sizes repeat the run."""

import itertools
import os
import signal

import pytest

from launch.control import Run
from tests.support.local_run import LocalRun
from tests.support.ray_recipes import ADAMW
from tests.support.supervisor import supervised


@pytest.mark.release
def test_a_run_that_grows_through_kills_has_the_weights_of_its_schedule(inputs, local_ray):
    keys = {**ADAMW, "replicas": 1, "batch_size": 2, "max_steps": 100_000}
    done = 0
    since = 0

    def show(folder, status):
        """Do the next thing, once the run has made some steps since the last with all of its replicas."""
        nonlocal done, since
        if status.state != "running" or status.count("active") < status.target:
            since = max(since, status.progress.step)
        if status.state != "running" or status.progress.step < since + 3:
            return
        match done, (status.faults["lost"], status.faults["takeovers"]):
            case 0, _:
                Run(str(folder.path)).scale(2, grow=True)
            case 1, _:
                os.kill(status.replicas[0].pids[0], signal.SIGKILL)
            case 2, (1, 0):
                os.kill(folder.read_state()["pid"], signal.SIGKILL)
            case 3, (1, 1):
                assert status.grow == "replicas"
                Run(str(folder.path)).stop()
            case _:
                return
        done += 1
        since = status.progress.step

    with supervised(inputs.config(**keys), show) as (folder, supervisor):
        finish = supervisor.run()
    with folder.store.open_ledger() as ledger:
        sizes = [commit.pace.size if commit.pace else 2 for commit in ledger.commits()]
    assert finish.reason == "stopped" and done == 4 and set(sizes) == {2, 4} and sizes[-1] == 4

    again = LocalRun(inputs.config(**{**keys, "batch_size": dict(enumerate(sizes))}))
    assert len(list(itertools.islice(again.steps(), finish.step))) == len(sizes)
    assert again.replica.digest() == finish.digest
