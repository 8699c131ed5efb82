"""A run in a bucket remembers its size, and why it did not start, as one in a folder does."""

import pytest

from actors.storage.scaling import record_scaling
from tests.support.continuing import check_size_is_kept, check_status_of_refused_run, check_status_without_folder, zoray
from tests.support.continuing import run_file as run_file
from tests.support.continuing import start as start
from tests.support.continuing import stopped as stopped
from tests.support.run_builder import build_run
from zoray.errors import DataError, RunError

pytestmark = pytest.mark.slow


@pytest.fixture
def output_dir(runs, one_race):
    return runs


@pytest.mark.release
def test_a_copy_keeps_the_size(runs, start, tmp_path):
    folder = build_run(tmp_path, max_steps=1).folder
    record_scaling(folder, 0, 3, None)
    zoray("copy", folder.address, "--to", f"{runs}/copy")
    assert start("resume", f"{runs}/copy", "max_steps=2").replicas == 3


@pytest.mark.release
def test_the_log_of_a_run_without_a_folder_is_why_it_did_not_start(run_file, runs):
    with pytest.raises(DataError):
        zoray("train", "--or-resume", run_file, "task.text_column=nosuchcolumn")
    with pytest.raises(RunError, match="nosuchcolumn"):
        zoray("logs", f"{runs}/a")


def test_the_log_of_a_run_ends_with_why_it_did_not_continue(stopped, run_file):
    with pytest.raises(RunError, match="epsilon"):
        zoray("train", "--or-resume", run_file, "epsilon=0.5")
    assert "would become 0.5" in zoray("logs", stopped.address).stdout


@pytest.mark.release
def test_a_run_keeps_its_size_until_the_user_gives_another(stopped, run_file, start):
    check_size_is_kept(stopped, run_file, start)


def test_the_status_of_a_run_without_a_folder_is_why_it_did_not_start(run_file, output_dir, start):
    check_status_without_folder(run_file, output_dir, start)


def test_the_status_of_a_run_says_why_it_was_not_continued(stopped, run_file, start):
    check_status_of_refused_run(stopped, run_file, start)
