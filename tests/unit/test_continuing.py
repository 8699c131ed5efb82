"""What a run that is continued remembers, what a failed start leaves, and what is advised on Kubernetes."""

import json
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from actors._internal.storage.scaling import record_scaling
from launch._internal.jobs.remote import print_output
from launch._internal.policy.private import PrivatePolicy
from launch._internal.stored.summary import read_start_error, write_start_error
from launch._internal.training import train
from launch.cli import app
from zoray._core.config.load import load
from zoray._core.run.folder import RunFolder
from zoray.errors import DataError, ResourceError, RunError

DELETE = "kubectl -n team delete rayjob/a configmap/a"


def zoray(*words):
    return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)


@pytest.fixture
def output_dir(tmp_path):
    return str(tmp_path / "runs")


@pytest.fixture
def run_file(tmp_path, output_dir, request):
    (tmp_path / "train.jsonl").write_text('{"text": "a"}\n')
    task = {"kind": "causal_lm", "train": str(tmp_path / "train.jsonl"), "text_column": "text"}
    model = request.config.rootpath / "tests" / "model"
    keys = {"model": str(model), "task": task, "max_steps": 6, "replicas": 1, "run_name": "a", "output_dir": output_dir}
    (tmp_path / "run.yaml").write_text(json.dumps({**keys, "dtype": "float32"}))
    return tmp_path / "run.yaml"


@pytest.fixture
def stopped(run_file):
    """A run that was stopped at step 0."""
    folder = RunFolder.create(load(run_file), "")
    folder.store.create_ledger({"run_seed": 0}).close()
    folder.write_state({"state": "stopped", "text": "stopped"})
    return folder


class Started(BaseException):
    """Ends a command when its run would take the first step."""


@pytest.fixture
def start(monkeypatch):
    """`start(*words)` runs a command without Ray, and returns the configuration that its coordinators would get."""
    configs = []

    def supervisor(folder, config, *_):
        configs.append(config)
        running = Mock(**{"run.side_effect": Started})
        return Mock(__enter__=lambda _: running, __exit__=lambda *_: None)

    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(train, "connect", lambda config: True)
    monkeypatch.setattr(train, "check_machine", lambda config: None)
    monkeypatch.setattr(train, "with_inputs_in_bucket", lambda config, _: config)
    monkeypatch.setattr(train, "_describe_run", lambda *_: "")
    monkeypatch.setattr("ray.cluster_resources", dict)
    monkeypatch.setattr("actors._internal.supervision.supervisor.Supervisor", supervisor)

    def command(*words):
        with pytest.raises(Started):
            zoray(*words)
        return configs[-1]

    return command


@pytest.mark.slow
def test_a_run_keeps_its_size_until_the_user_gives_another(stopped, run_file, start):
    repeat = ("train", "--or-resume", run_file)
    resume = ("resume", stopped.address)
    record_scaling(stopped, 0, 4, "{kind: streamed}")
    record_scaling(stopped, 0, 5, None)
    for words in (repeat, resume, repeat):
        config = start(*words)
        assert (config.replicas, config.memory.kind) == (5, "streamed")
    assert stopped.config().replicas == 1

    config = start(*repeat, "replicas=2")
    assert (config.replicas, config.memory.kind) == (2, "streamed")
    assert start(*repeat).replicas == 1  # and not 5 again

    record_scaling(stopped, 0, 3, None)
    assert start(*resume, "replicas=1").replicas == 1  # although the run began with it
    assert start(*resume).replicas == 1
    assert start(*resume, "memory.kind=resident").memory.kind == "resident"
    assert start(*repeat).memory.kind == "resident"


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
    with pytest.raises(DataError, match="nosuchcolumn"):
        zoray("train", "--or-resume", run_file, "task.text_column=nosuchcolumn")
    assert RunFolder.all(output_dir) == []
    for name in (["a", "--output-dir", output_dir], [f"{output_dir}/a"]):
        with pytest.raises(RunError, match=r"status 3: .*nosuchcolumn"):
            zoray("status", *name)
    start("train", "--or-resume", run_file)
    with pytest.raises(RunError, match="There is no run"):
        zoray("status", f"{output_dir}/a")


@pytest.mark.slow
def test_the_status_of_a_run_says_why_it_was_not_continued(stopped, run_file, start, tmp_path):
    with pytest.raises(RunError, match="epsilon"):
        zoray("train", "--or-resume", run_file, "epsilon=0.5")
    assert "would become 0.5" in zoray("status", stopped.address).stdout
    assert json.loads(zoray("status", stopped.address, "--json").stdout)["state"] == "stopped"
    start("resume", stopped.address)
    assert "0.5" not in zoray("status", stopped.address).stdout


@pytest.mark.slow
def test_a_run_that_another_job_has_or_that_fails_later_has_no_failed_start(stopped, run_file, monkeypatch):
    monkeypatch.setattr("launch._internal.training.repeat.LOCK_TIMEOUT", 0.0)
    with stopped.store.lock(), pytest.raises(RunError):
        zoray("train", "--or-resume", run_file)
    assert read_start_error(stopped) == ""

    def fail(folder, config):
        folder.write_state({"state": "failed", "text": "no machine"})
        raise ResourceError("no machine")

    monkeypatch.setattr("launch._internal.training.repeat.continue_run", fail)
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
    monkeypatch.setattr("launch._internal.watching.client.RunClient.stop", lambda run: None)
    advice.append(zoray("stop", stopped.address).stdout)
    assert all(DELETE in text and "zoray resume" not in text for text in advice), advice

    monkeypatch.setenv("ZORAY_JOB", "rayjob/another")
    assert "zoray resume" in zoray("stop", stopped.address).stdout


def test_a_run_that_is_started_by_hand_on_the_cluster_of_a_job_is_warned(on_kubernetes, monkeypatch):
    for function in ("train.train", "train.resume", "repeat.train_or_resume"):
        monkeypatch.setattr(f"launch._internal.training.{function}", lambda *_: None)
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
