"""A user's function may start processes of its own."""

from contextlib import suppress

import psutil
import pytest

from zoray._core.functions import import_function
from zoray._core.reward_process import RewardProcess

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


def test_a_failure_quotes_what_the_pool_printed(tmp_path, monkeypatch):
    process = RewardProcess("pooled:variety", 60.0, project(tmp_path, monkeypatch, "pooled", "spawn"))
    reward, failure = process({"answers": ["ab", "fatal"]})
    assert reward == 0.2 and "BrokenProcessPool" in failure
    assert "has no license" in failure and "function's own" not in failure
