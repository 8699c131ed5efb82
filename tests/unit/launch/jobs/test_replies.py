"""A reply of the head arrives whole or not at all, from a stand-in for Ray's dashboard that breaks it."""

import hashlib
import io
import json
import os
import tracemalloc
from http.client import IncompleteRead

import pytest

from launch.jobs import environment, replies
from launch.jobs.job_client import FOLDER_KEY, INPUTS_PACKAGE, JobServer
from zoray.errors import ConfigError, ResourceError, RunError


class Dashboard(JobServer):
    """Offers `files` as the reply of every command, each in one piece. `streams` replaces some."""

    def __init__(self, files, status=0):
        super().__init__("127.0.0.1:1")
        files = {"output.txt": b"wrote /head/m\n", **files}
        described = {name: (len(content), hashlib.sha256(content).hexdigest()) for name, content in files.items()}
        pieces = {name: [(name, len(content), content.count(b"\n", 0, -1) + 1)] for name, content in files.items()}
        index = {"status": status, "path": "/head/m", "files": described, "pieces": pieces}
        files["index.json"] = json.dumps(index).encode()
        self.streams = {name: io.BytesIO(content) for name, content in files.items()}
        self.requests = []
        self.dashboard.retry_seconds = 0

    def _request(self, method, path="", body=None):
        self.requests.append(f"{method} {path}")
        status = "STOPPED" if "POST j/stop" in self.requests else "RUNNING"
        logs = f"note: of the head\n{replies.READY}\n"
        job = {"submission_id": "j", "status": status, "driver_exit_code": None, "driver_node_id": "n", "start_time": 0}
        return [] if (method, path) == ("GET", "") else job | {"logs": logs}

    def open_file(self, job, name, timeout=0, lines=-1):
        return self.streams[name.partition("/")[2]]


class Cut(io.BytesIO):
    def read(self, size):
        raise self.error


def cut(error):
    stream = Cut()
    stream.error = error
    return stream


FILES = {"result/m/a": b"first", "result/m/below/b": b"second"}


@pytest.mark.slow
def test_a_result_arrives_in_bounded_memory_and_notes_stay_out_of_the_output(tmp_path, capsys):
    server = Dashboard(FILES | {"result/m/large": bytes(24 << 20)})
    tracemalloc.start()
    replies.fetch(server, ["export", "a", "--to"], {}, tmp_path / "m")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 6 << 20 and (tmp_path / "m/large").stat().st_size == 24 << 20
    assert (tmp_path / "m/below/b").read_bytes() == b"second" and os.listdir(tmp_path) == ["m"]
    said = capsys.readouterr()
    assert said.out == f"wrote {tmp_path}/m\n" and "of the head" in said.err and "24.0 MiB" in said.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "stream", "error"),
    [
        ("result/m/below/b", io.BytesIO(b"sec"), ResourceError),
        ("result/m/below/b", io.BytesIO(b"secoNd"), ResourceError),
        ("result/m/below/b", cut(IncompleteRead(b"")), ResourceError),
        ("result/m/below/b", cut(KeyboardInterrupt()), KeyboardInterrupt),
        ("index.json", io.BytesIO(b'{"sta'), ResourceError),
    ],
)
def test_a_broken_transfer_leaves_nothing_here_or_there(name, stream, error, tmp_path):
    server = Dashboard(FILES)
    server.streams[name] = stream
    with pytest.raises(error):
        replies.fetch(server, ["export", "a", "--to"], {}, tmp_path / "m")
    assert not os.listdir(tmp_path) and "POST j/stop" in server.requests


def test_an_empty_folder_is_filled_and_not_replaced(tmp_path, monkeypatch):
    (tmp_path / "m").mkdir()
    monkeypatch.chdir(tmp_path / "m")
    replies.fetch(Dashboard(FILES), ["export", "a", "--to"], {}, tmp_path / "m")
    assert sorted(os.listdir()) == ["a", "below"]


def test_a_file_outside_of_the_result_is_refused(tmp_path):
    with pytest.raises(ResourceError, match="within"):
        replies.fetch(Dashboard({"../other": b"x"}), ["export", "a", "--to"], {}, tmp_path / "m")
    assert not os.listdir(tmp_path)


def test_a_failure_keeps_its_status_and_a_used_folder_starts_no_job(tmp_path):
    with pytest.raises(SystemExit, match="6"):
        replies.fetch(Dashboard({}, status=6), ["export", "a", "--to"], {}, tmp_path / "m")
    assert not os.listdir(tmp_path)
    (tmp_path / "mine").touch()
    server = Dashboard(FILES)
    with pytest.raises(RunError, match="mine"):
        replies.fetch(server, ["export", "a", "--to"], {}, tmp_path)
    assert not server.requests


def test_variables_come_from_the_file_the_shell_and_the_command(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    file = tmp_path / "env.yaml"
    file.write_text("pip: [sympy]\nenv_vars: {A: a, B: b}")
    variables = {"A": "a", "B": "x=y", "HF_TOKEN": "hf_secret"}
    assert environment.given(["HF_TOKEN", "B=x=y"], file) == {"pip": ["sympy"], "env_vars": variables}
    with pytest.raises(ConfigError) as caught:
        environment.given(["hf_secret"])
    assert "hf_secret" not in str(caught.value)
    file.write_text("env_vars: {A: 1}")
    with pytest.raises(ConfigError, match="env_vars"):
        environment.given([], file)


def test_later_commands_get_the_environment_in_which_the_run_has_worked(monkeypatch):
    uploads = {"working_dir": "gcs://_ray_pkg_0.zip", "py_modules": [f"{INPUTS_PACKAGE}0.zip"]}
    job = {"metadata": {FOLDER_KEY: "runs/a"}, "start_time": 0}
    jobs = [
        job | {"job_id": "01", "runtime_env": {"pip": ["sympy"], "env_vars": {"A": "a", "B": "b"}, **uploads}},
        job | {"job_id": None, "runtime_env": {"pip": ["misspelled"]}},
    ]
    monkeypatch.setattr(JobServer, "_request", lambda *_: jobs)
    server = JobServer("127.0.0.1:1")
    inherited = environment.of_run(server, "runs/a", environment.given(["B=new"]))
    assert inherited == {"pip": ["sympy"], "env_vars": {"A": "a", "B": "new"}}
    assert environment.of_run(server, "other") == {"env_vars": {}}
