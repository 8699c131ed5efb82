"""Private modules run as they are written, and old names still work where nothing has imported an old path."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def run_alone(program, stdin=b""):
    subprocess.run([sys.executable, "-c", program], input=stdin, check=True)


@pytest.mark.release
def test_only_an_old_path_changes_a_private_module():
    run_alone("""
import sys, types
from importlib.machinery import SourceFileLoader
import actors.coordinator, actors.replica, launch.cli, launch.control
from zoray import *

def patched():
    ours = {name: m for name, m in sys.modules.items() if name.startswith(("zoray._", "actors._", "launch._"))}
    assert len(ours) > 200
    plain = (types.ModuleType, SourceFileLoader, False)
    return [name for name, m in ours.items() if (type(m), type(m.__loader__), "__getattr__" in vars(m)) != plain]

assert patched() == [], patched()
assert Replica.__init__.__code__.co_filename == sys.modules[Replica.__module__].__file__

import torch
replica = Replica(torch.nn.Linear(2, 2))
assert (replica.proof, replica.optimizer_state, replica.objective.writes) == (None, None, False)

from zoray.protocol.wire import encode_answer
assert patched() == ["zoray._core.protocol.wire"], patched()
""")


def test_a_function_takes_its_old_names_to_a_worker():
    from ray import cloudpickle

    from zoray.protocol import wire
    from zoray.protocol.state import Member

    def task():
        return wire.encode_answer is wire.encode_reply and Member(0, site="a").site == "a"

    run_alone("import pickle, sys; assert pickle.load(sys.stdin.buffer)()", cloudpickle.dumps(task))


def test_a_stored_pickle_finds_what_has_left_its_private_module(tmp_path):
    run_alone(rf"""
from pathlib import Path
from zoray._core.user_code.pickles import _load, file_name

def load(content):
    path = Path({str(tmp_path)!r}, file_name(content))
    path.write_bytes(content)
    return _load(path)[0]

assert load(b"czoray._core.protocol.state\nopen_step\n.").__name__ == "open_step"
assert load(b"czoray._core.records\nPassSketches\n.").__name__ == "EncodedGradient"
assert load(b"ccloudpickle.cloudpickle\nsubimport\n(Vzoray._core.protocol.assign\ntR.").patience
""")


def test_ray_takes_the_old_calls_of_a_replica_by_their_true_signatures():
    """Ray changes the signatures of an actor's class, so this takes a new process too."""
    run_alone("""
import inspect, pytest, ray
from ray._common.signature import flatten_args

from actors.replica import ReplicaActor

assert list(inspect.signature(ReplicaActor.join).parameters) == ["self", "header", "genesis", "agreed", "floor"]
signatures = ray.remote(type("Own", (ReplicaActor,), {})).__ray_metadata__.method_meta.signatures
flatten_args(signatures["load"], ("r0", None, ""), {"meeting": ""})
flatten_args(signatures["introduce"], (), {"core_file": b""})
flatten_args(signatures["join"], (b"", {}), {})
flatten_args(signatures["join"], (), {"genesis": b"", "agreed": {}})
with pytest.raises(TypeError):
    flatten_args(signatures["load"], ("r0", None, ""), {"misspelled": ""})
""")
