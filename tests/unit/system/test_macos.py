"""Parts of Zoray on a system that lacks what only Linux has. tests/integration/test_macos.py has whole runs."""

import errno
import fcntl
import os
import resource
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from tests.support.macos import as_on_macos
from tests.support.tiny_models import SENTENCES
from zoray.errors import ResourceError
from zoray.ledger.commits import make_commit
from zoray.ledger.log import Ledger
from zoray.run_file import data_size
from zoray.schema import RunConfig
from zoray.shards import disk
from zoray.system.files import list_files

FACILITIES = """
import ctypes, os, pathlib, socket, sys
attempts = (
    lambda: os.waitid,
    lambda: ctypes.CDLL(None).mallopt,
    lambda: pathlib.Path("/proc/self/status").read_text(),
    lambda: socket.socket(socket.AF_UNIX).bind(f"\\0zoray-test-{os.getpid()}"),
)
print(sys.platform, end="")
for attempt in attempts:
    try:
        attempt()
        print(" has", end="")
    except (AttributeError, OSError):
        print(" lacks", end="")
"""

NO_FORK_SERVER = """
import os
from actors.cluster.fork_servers import _Starter
from launch.kubernetes import pods
from launch.runtime.cluster import importing_ahead
from launch.runtime.cluster import _LOOPBACK
from zoray.system import cpus, devices

with importing_ahead():
    assert "ZORAY_FORK_SERVER" not in os.environ and os.environ["OBJC_DISABLE_INITIALIZE_FORK_SAFETY"] == "YES"
assert _Starter().start() is None
assert _LOOPBACK["GLOO_SOCKET_IFNAME"] == "lo0"
assert cpus.logical_cpus() >= cpus.physical_cores() > 0 and devices.free_host_bytes() > 0
devices.keep_freed_memory()
"""

PROGRAMS = """
import asyncio
from zoray import rewards, ZorayError
try:
    asyncio.run(rewards.tests(["x = 1"], [["assert x == 1"]]))
except ZorayError:
    print("refused", end=" ")
rewards.UNSANDBOXED_CODE = True
print(asyncio.run(rewards.tests(["x = 1"], [["assert x == 1", "assert x == 2"]])))
"""

DEAD_REWARD = """
import os, signal, psutil
from zoray.user_code.rewards import RewardProcess

reward = RewardProcess("zoray.rewards:exact", 60.0)
call = {"answers": ["yes"], "answer": ["yes"]}
assert reward(call) == [1.0]
(process,) = psutil.Process().children()
(guard,) = process.children()
for member in (guard, process):  # the parent last, or another one would collect its child
    member.kill()
    while member.status() != psutil.STATUS_ZOMBIE:
        pass
reward.close()
assert reward(call) == [1.0]
reward.close()
"""


def run_on_macos(code):
    done = subprocess.run([sys.executable, "-c", code], env=as_on_macos(), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.skipif(sys.platform != "linux", reason="a Mac needs no imitation")
def test_the_imitation_takes_facilities_from_zoray_alone():
    as_zoray = f"exec(compile({FACILITIES!r}, {disk.__file__!r}, 'exec'))"
    assert run_on_macos(as_zoray) == "darwin" + " lacks" * 4
    assert run_on_macos(FACILITIES) == "linux" + " has" * 4


@pytest.mark.slow
def test_a_machine_gets_no_fork_server_and_knows_its_loopback_and_its_size():
    run_on_macos(NO_FORK_SERVER)


@pytest.mark.slow
def test_programs_of_completions_need_consent_and_run_without_a_limit_of_address_space():
    assert run_on_macos(PROGRAMS) == "refused [0.5]\n"


@pytest.mark.slow
def test_a_reward_process_that_has_died_is_replaced():
    run_on_macos(DEAD_REWARD)


def test_weights_go_to_disk_without_fallocate_and_a_hard_limit_of_files(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", Mock())
    monkeypatch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "1")
    values = [torch.randn(size) for size in (3, 300_001, 5)]
    with disk.loading_to_disk(str(tmp_path)):
        parameters = nn.ParameterList(nn.Parameter(value.clone()) for value in values)
    assert all(map(disk.is_on_disk, parameters)) and all(map(torch.equal, parameters, values))
    resource.setrlimit.assert_called_once_with(resource.RLIMIT_NOFILE, (10240, resource.RLIM_INFINITY))

    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(28, "No space left on device")))
    with pytest.raises(ResourceError, match="No space left"), disk.loading_to_disk(str(tmp_path)):
        nn.Linear(3, 3)


def test_no_tokenizer_is_loaded_in_a_fork(tiny_model, tmp_path, monkeypatch):
    data = tmp_path / "train.jsonl"
    data.write_text("".join(f'{{"text": "{sentence}"}}\n' for sentence in SENTENCES))
    task = {"kind": "causal_lm", "train": str(data), "max_length": 16}
    config = RunConfig.model_validate({"model": str(tiny_model("gpt2", tmp_path)), "task": task, "max_steps": 1})
    expected = data_size.count_examples(config, list_files(str(data)), 100)
    monkeypatch.setattr(data_size, "sys", SimpleNamespace(platform="darwin", modules={}))
    monkeypatch.setattr(os, "fork", Mock(side_effect=AssertionError))
    assert data_size.count_examples(config, list_files(str(data)), 100) == expected


@pytest.mark.parametrize(("failure", "plain_calls"), [(None, 0), (OSError(errno.ENOTSUP, "a network volume"), 1)])
def test_a_commit_is_flushed_from_the_drives_cache_too(failure, plain_calls, tmp_path, monkeypatch):
    with Ledger.create(tmp_path, {"run_seed": 0}) as ledger:
        monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        monkeypatch.setattr(fcntl, "fcntl", Mock(side_effect=failure))
        monkeypatch.setattr(os, "fsync", Mock())
        ledger.append(make_commit(0, 0.5, 1.0, 2.5, [1], ledger.head))
    assert fcntl.fcntl.call_args.args[1] == 51 and os.fsync.call_count == plain_calls
