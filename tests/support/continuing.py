"""What a continued run must remember, in a folder or in a bucket. A test file defines the fixture `output_dir`."""

import json
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from actors.storage.scaling import record_scaling
from launch.cli import app
from launch.training import train
from zoray.errors import DataError, RunError
from zoray.run.folder import RunFolder
from zoray.run_file.load import load
from zoray.system.release import __version__


def zoray(*words):
    return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)


@pytest.fixture
def run_file(tmp_path, output_dir, request):
    (tmp_path / "train.jsonl").write_text('{"text": "a"}\n')
    task = {"kind": "causal_lm", "train": str(tmp_path / "train.jsonl"), "text_column": "text"}
    model = request.config.rootpath / "tests" / "model"
    keys = {"model": str(model), "task": task, "max_steps": 6, "replicas": 1, "run_name": "a", "output_dir": output_dir}
    (tmp_path / "run.yaml").write_text(json.dumps({**keys, "dtype": "float32", "find_rate": True}))
    return tmp_path / "run.yaml"


def begun_run(config, output_dir, release=__version__):
    """Return the folder of a run that this release of Zoray has begun."""
    folder = RunFolder.create(config.model_copy(update={"output_dir": str(output_dir), "run_name": release}), "")
    folder.store.create_ledger({"run_seed": 0, "identity": {"version": release}}).close()
    return folder


@pytest.fixture
def stopped(run_file):
    """A run that was stopped at step 0."""
    folder = RunFolder.create(load(run_file), "")
    folder.store.create_ledger({"run_seed": 0, "identity": {"version": __version__}}).close()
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
    monkeypatch.setattr("actors.coordinator.supervision.supervisor.Supervisor", supervisor)

    def command(*words):
        with pytest.raises(Started):
            zoray(*words)
        return configs[-1]

    return command


def check_size_is_kept(stopped, run_file, start):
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


def check_status_without_folder(run_file, output_dir, start):
    with pytest.raises(DataError, match="nosuchcolumn"):
        zoray("train", "--or-resume", run_file, "task.text_column=nosuchcolumn")
    assert RunFolder.all(output_dir) == []
    for name in (["a", "--output-dir", output_dir], [f"{output_dir}/a"]):
        with pytest.raises(RunError, match=r"status 3: .*nosuchcolumn"):
            zoray("status", *name)
    start("train", "--or-resume", run_file)
    with pytest.raises(RunError, match="There is no run"):
        zoray("status", f"{output_dir}/a")


def check_status_of_refused_run(stopped, run_file, start):
    with pytest.raises(RunError, match="epsilon"):
        zoray("train", "--or-resume", run_file, "epsilon=0.5")
    assert "would become 0.5" in zoray("status", stopped.address).stdout
    assert json.loads(zoray("status", stopped.address, "--json").stdout)["state"] == "stopped"
    start("resume", stopped.address)
    assert "0.5" not in zoray("status", stopped.address).stdout
