"""The code that a model writes gets nothing of the user's, or the run is refused until its file accepts that."""

import asyncio
import json
import os
import socket
import sys

import psutil
import pytest

from launch.runtime.preflight import check_inputs
from tests.support.paths import ROOT
from tests.support.sandbox import skip_without_sandbox
from zoray import rewards
from zoray.errors import ConfigError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema.fixed import fixed_keys
from zoray.step.loading.task import load_task
from zoray.step.rollouts.reward_function import RewardFunction
from zoray.system import sandbox as _sandbox


def holds(*statements):
    """Return whether some statements run without an exception as a completion's test."""
    return asyncio.run(rewards.tests(["import os, socket"], [["\n".join(statements)]])) == [1.0]


@pytest.fixture
def sandbox():
    skip_without_sandbox()


@pytest.fixture
def no_bubblewrap(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    _sandbox.sandbox_obstacle.cache_clear()
    yield
    _sandbox.sandbox_obstacle.cache_clear()


@pytest.fixture(params=["sandboxed", "unsandboxed"])
def is_sandboxed(request, monkeypatch):
    """Without the sandbox, the same statements must succeed: so it is the sandbox that makes them fail."""
    if request.param == "sandboxed":
        skip_without_sandbox()
    monkeypatch.setattr(rewards, "UNSANDBOXED_CODE", request.param == "unsandboxed")
    return request.param == "sandboxed"


def test_the_environment_is_empty(is_sandboxed, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "made-up-token-0123456789")
    assert holds("assert set(os.environ) <= {'PWD', 'LC_CTYPE', '__CF_USER_TEXT_ENCODING'}")


@pytest.mark.slow
def test_the_users_files_are_out_of_reach(is_sandboxed, tmp_path):
    notes = tmp_path / "notes.txt"
    notes.write_text("mine")
    assert holds(f"assert open({str(notes)!r}).read() == 'mine'") != is_sandboxed
    assert holds(f"open({str(ROOT / 'pyproject.toml')!r})") != is_sandboxed
    assert holds(f"os.remove({str(notes)!r})") != is_sandboxed
    assert notes.exists() == is_sandboxed


@pytest.mark.slow
def test_the_network_and_other_processes_are_out_of_reach(is_sandboxed):
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert holds(f"socket.create_connection({server.getsockname()}, 2)") != is_sandboxed
    assert holds(f"os.kill({os.getpid()}, 0)") != is_sandboxed


def test_only_the_scratch_folder_can_be_written(sandbox):
    folders = ["/", "/dev", os.path.dirname(os.__file__), os.path.dirname(os.path.dirname(pytest.__file__))]
    assert holds("open('a', 'w').close()", f"assert not any(os.access(folder, os.W_OK) for folder in {folders})")


@pytest.mark.slow
def test_libraries_and_child_processes_work(sandbox):
    assert holds("import numpy, sqlite3, ssl, multiprocessing", "multiprocessing.Lock()", "assert numpy.ones(2).any()")
    assert holds("import subprocess, sys", "subprocess.run([sys.executable, '-c', 'import pytest'], check=True)")


@pytest.mark.slow
def test_a_program_that_never_ends_leaves_no_process(sandbox, monkeypatch, tmp_path):
    monkeypatch.setattr(rewards, "_WALL_TIMEOUT", 1)
    assert not holds(f"# {tmp_path}", "import time", "os.fork() or os.setsid()", "time.sleep(20)")
    left = [each for each in psutil.process_iter(["cmdline"]) if str(tmp_path) in " ".join(each.info["cmdline"] or ())]
    assert psutil.wait_procs(left, 10)[1] == []


def run_file(folder, reward):
    row = {"prompt": "Write a function.", "tests": ["assert x == 1"]}
    (folder / "rows.jsonl").write_text(f"{json.dumps(row)}\n" * 8)
    task = {"prompts": "rows.jsonl", "reward": reward}
    keys = {"model": str(ROOT / "tests" / "model"), "optimizer": "adamw", "max_steps": 1, "task": task}
    (folder / "run.yaml").write_text(json.dumps(keys))
    return folder / "run.yaml"


@pytest.mark.slow
def test_without_a_sandbox_a_run_is_refused_until_its_file_accepts_that(no_bubblewrap, tmp_path):
    path = run_file(tmp_path, "zoray.rewards:tests")
    with pytest.raises(ConfigError, match=r"task\.unsandboxed_code: true"):
        check_inputs(load(path))
    with pytest.raises(ConfigError, match="no sandbox"):
        holds("pass")
    config = load(path, ["task.unsandboxed_code=true"])
    assert fixed_keys(config) == fixed_keys(load(path)), "a stored run can accept it when it is resumed"
    check_inputs(config)
    (scorer,) = RewardFunction.of(config, load_task(config, load_tokenizer(config.model_keys)))
    assert scorer.process({"answers": ["x = 1", "x = 2"], "tests": [["assert x == 1"]] * 2}) == [1.0, 0.0]
    scorer.process.close()


@pytest.mark.slow
def test_a_replica_refuses_a_function_that_uses_the_reward(no_bubblewrap, tmp_path):
    source = "from zoray.rewards import tests as run\nasync def score(answers, tests): return await run(answers, tests)"
    (tmp_path / "graded.py").write_text(source)
    config = load(run_file(tmp_path, "graded:score"))
    with pytest.raises(ConfigError, match="no sandbox"):
        RewardFunction.of(config, load_task(config, load_tokenizer(config.model_keys)))


@pytest.mark.skipif(sys.platform != "linux", reason="bubblewrap needs Linux")
def test_a_bubblewrap_that_fails_is_quoted_and_scores_nothing(no_bubblewrap, tmp_path):
    """As in a pod whose seccomp profile forbids namespaces."""
    (tmp_path / "bwrap").write_text("#!/bin/sh\necho 'bwrap: No permissions to create new namespace' >&2\nexit 1\n")
    (tmp_path / "bwrap").chmod(0o755)
    with pytest.raises(ConfigError, match="No permissions to create new namespace"):
        holds("pass")
