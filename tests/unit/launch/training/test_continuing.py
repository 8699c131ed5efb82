"""What a run that is continued remembers, what a failed start leaves, and what is advised on Kubernetes."""

from unittest.mock import Mock

import pytest

from actors.storage.scaling import record_scaling
from launch.jobs.remote import print_output
from launch.policy.private import PrivatePolicy
from launch.stored.summary import read_start_error, write_start_error
from tests.support.continuing import (
    check_size_is_kept,
    check_status_of_refused_run,
    check_status_without_folder,
    zoray,
)
from tests.support.continuing import run_file as run_file
from tests.support.continuing import start as start
from tests.support.continuing import stopped as stopped
from zoray.errors import DataError, ResourceError, RunError

DELETE = "kubectl -n team delete rayjob/a configmap/a"


@pytest.fixture
def output_dir(tmp_path):
    return str(tmp_path / "runs")


@pytest.mark.slow
def test_a_run_keeps_its_size_until_the_user_gives_another(stopped, run_file, start):
    check_size_is_kept(stopped, run_file, start)


@pytest.mark.slow
def test_a_run_keeps_growing_until_the_user_says_otherwise(stopped, run_file, start):
    repeat = ("train", "--or-resume", run_file)
    resume = ("resume", stopped.address)
    record_scaling(stopped, 0, 4, None, grow=True)
    record_scaling(stopped, 0, 5, None)
    assert [start(*words).grow for words in (repeat, resume, repeat)] == ["replicas"] * 3
    assert start(*resume, "grow=null").grow is None
    assert start(*resume).grow is None

    assert start(*repeat, "grow=noise").grow == "noise"
    record_scaling(stopped, 0, 5, None, grow=False)
    assert start(*repeat, "grow=noise").grow is None


@pytest.mark.slow
def test_a_row_that_a_crash_has_cut_short_spoils_no_later_one(stopped, start):
    stopped.store.append("metrics/scaling.jsonl", '{"step": 0, "repl')
    assert start("resume", stopped.address).replicas == 1
    record_scaling(stopped, 0, 3, None)
    assert start("resume", stopped.address).replicas == 3


def test_the_status_of_a_run_without_a_folder_is_why_it_did_not_start(run_file, output_dir, start):
    check_status_without_folder(run_file, output_dir, start)


@pytest.mark.slow
def test_the_status_of_a_run_says_why_it_was_not_continued(stopped, run_file, start):
    check_status_of_refused_run(stopped, run_file, start)


@pytest.mark.slow
def test_a_run_that_another_job_has_or_that_fails_later_has_no_failed_start(stopped, run_file, monkeypatch):
    monkeypatch.setattr("launch.training.repeat.LOCK_TIMEOUT", 0.0)
    with stopped.store.lock(), pytest.raises(RunError):
        zoray("train", "--or-resume", run_file)
    assert read_start_error(stopped) == ""

    def fail(folder, config):
        folder.write_state({"state": "failed", "text": "no machine"})
        raise ResourceError("no machine")

    monkeypatch.setattr("launch.training.repeat.continue_run", fail)
    with pytest.raises(ResourceError):
        zoray("train", "--or-resume", run_file)
    assert read_start_error(stopped) == ""


def test_the_error_of_a_private_run_is_not_kept(stopped):
    error = DataError("the row 'secret' is wrong")
    write_start_error(stopped, error, PrivatePolicy(stopped.config()).stored_error(error))
    assert "status 3" in read_start_error(stopped) and "secret" not in read_start_error(stopped)


@pytest.fixture
def on_kubernetes(monkeypatch):
    monkeypatch.setenv("ZORAY_JOB", "rayjob/a")
    monkeypatch.setenv("POD_NAMESPACE", "team")


def test_the_run_of_a_kubernetes_job_is_continued_by_kubernetes(stopped, run_file, on_kubernetes, monkeypatch):
    advice = [zoray("status", stopped.address).stdout]
    for words in (["scale", stopped.address, 2], ["train", "--or-resume", run_file, "epsilon=0.5"]):
        with pytest.raises(RunError) as raised:
            zoray(*words)
        advice.append(raised.value.advice)
    monkeypatch.setattr("launch.watching.client.RunClient.stop", lambda run: None)
    advice.append(zoray("stop", stopped.address).stdout)
    assert all(DELETE in text and "zoray resume" not in text for text in advice), advice

    monkeypatch.setenv("ZORAY_JOB", "rayjob/another")
    assert "zoray resume" in zoray("stop", stopped.address).stdout


def test_a_run_that_is_started_by_hand_on_the_cluster_of_a_job_is_warned(on_kubernetes, monkeypatch):
    for function in ("train.train", "train.resume", "repeat.train_or_resume"):
        monkeypatch.setattr(f"launch.training.{function}", lambda *_: None)
    assert DELETE in zoray("resume", "a").stderr and DELETE in zoray("train", "run.yaml").stderr
    assert zoray("train", "--or-resume", "run.yaml").stderr == ""
    monkeypatch.delenv("ZORAY_JOB")
    assert zoray("resume", "a").stderr == ""


def test_a_warning_does_not_pass_for_the_start_of_a_submitted_run(capsys):
    lines = ["warning: one", "error: two", "  where: three"]
    ended = {"status": "FAILED", "driver_exit_code": 6}
    server = Mock(address="head", follow=lambda job: lines, job=lambda job: ended)
    with pytest.raises(SystemExit, match="6"):
        print_output(server, "job", "a", follow=False)
    assert capsys.readouterr().out.splitlines() == lines
