"""The teacher of a run in a bucket."""

import shutil

import pytest

from launch.inputs import with_inputs_in_bucket
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.reward_tasks import run_file
from zoray.run_file.load import load

pytestmark = pytest.mark.slow


def test_a_local_teacher_is_uploaded_and_stays_the_same(runs, proxy, tmp_path):
    shutil.copytree(MODEL, tmp_path / "large")
    config = load(run_file(tmp_path, "teacher: large"), ["task.max_new_tokens=4"])
    identity = LocalRun(config).task.objective.identity
    moved = with_inputs_in_bucket(config, runs)
    shutil.rmtree(tmp_path / "large")
    run = LocalRun(moved)
    assert moved.teacher.startswith(runs) and run.task.objective.identity == identity
    assert next(run.steps()).loss == pytest.approx(0, abs=1e-3)
