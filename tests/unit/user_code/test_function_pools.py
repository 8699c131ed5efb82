"""A user's function may start processes of its own."""

import subprocess
import sys
import time
from contextlib import suppress

import psutil
import pytest

from zoray.user_code.functions import import_function
from zoray.user_code.rewards import RewardProcess
from zoray.user_code.toolbox import Toolbox
from zoray.user_code.tools import Call, ToolProcesses

pytestmark = pytest.mark.slow

SOURCE = """
import multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
from beside_the_pool import SCALE

def grade(text):
    if text == "fatal":
        print("the checker has no license", file=sys.stderr, flush=True)
        os._exit(1)
    return len(set(text)) / SCALE

def variety(answers):
    print("a line of the function's own", flush=True)
    with ProcessPoolExecutor(1, multiprocessing.get_context({method!r})) as pool:
        return list(pool.map(grade, answers))
"""


def project(tmp_path, monkeypatch, module, method):
    folder = tmp_path / "run"
    folder.mkdir()
    (folder / f"{module}.py").write_text(SOURCE.format(method=method))
    (folder / "beside_the_pool.py").write_text("SCALE = 10\n")
    monkeypatch.chdir(tmp_path)
    return str(folder)


@pytest.mark.parametrize("module", ["pooled", "launch"])
@pytest.mark.parametrize("method", ["spawn", "forkserver", "fork"])
def test_the_pool_of_a_reward_finds_its_module(tmp_path, monkeypatch, method, module):
    process = RewardProcess(f"{module}:variety", 60.0, project(tmp_path, monkeypatch, module, method))
    assert process({"answers": ["ab", "c"]}) == [0.2, 0.1]


def test_so_does_that_of_an_objective(tmp_path, monkeypatch):
    function, _ = import_function("pooled:variety", "objective", project(tmp_path, monkeypatch, "pooled", "spawn"))
    assert function(["ab", "c"]) == [0.2, 0.1]


def test_a_pool_ends_with_the_process_of_its_reward(tmp_path):
    (tmp_path / "lasting.py").write_text(
        "import multiprocessing, os\n"
        "from concurrent.futures import ProcessPoolExecutor\n"
        "pool = ProcessPoolExecutor(1, multiprocessing.get_context('spawn'))\n"
        "def pids(answers):\n"
        "    return [os.getpid(), pool.submit(os.getpid).result()]\n"
    )
    process = RewardProcess("lasting:pids", 60.0, str(tmp_path))
    own, worker = (psutil.Process(int(pid)) for pid in process({"answers": ["a", "b"]}))
    own.kill()
    with suppress(psutil.TimeoutExpired):  # nothing may reap an orphan in a container
        worker.wait(15)
    assert not worker.is_running() or worker.status() == psutil.STATUS_ZOMBIE


def test_the_forks_of_tools_end_with_their_process_and_are_replaced(tmp_path):
    (tmp_path / "forked.py").write_text("import os\ndef pid():\n    return os.getpid()\n")
    tools = ToolProcesses(Toolbox(("forked:pid",), None, str(tmp_path)), 60.0)

    def fork():
        assert tools({0: ("reset", ("id", 0, {}))})[0].failure is None
        ((pid, _, _),) = tools({0: ("call", ([Call("pid", {})],))})[0].result
        return psutil.Process(int(pid))

    first = fork()
    first.parent().kill()
    with suppress(psutil.NoSuchProcess):
        while first.status() != psutil.STATUS_ZOMBIE:
            time.sleep(0.05)
    assert fork() != first


def test_a_script_that_holds_a_process_exits_quietly():
    script = f"import {RewardProcess.__module__} as r, os\nos.kept = r.RewardProcess('zoray.rewards:exact', 60.0)"
    done = subprocess.run([sys.executable, "-W", "error", "-c", script], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_failure_quotes_what_the_pool_printed(tmp_path, monkeypatch):
    process = RewardProcess("pooled:variety", 60.0, project(tmp_path, monkeypatch, "pooled", "spawn"))
    reward, failure = process({"answers": ["ab", "fatal"]})
    assert reward == 0.2 and "BrokenProcessPool" in failure
    assert "has no license" in failure and "function's own" not in failure
