"""What the start of a run pays for, counted over all processes of the command."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.support.ray_runs import after, grow_to

WATCHER = """
import os, sys
import safetensors

def note(what):
    open(os.path.join(os.path.dirname(__file__), "notes", f"{what}.{os.getpid()}"), "w").close()

def on_event(event, arguments):
    if event == "subprocess.Popen" and os.path.basename(arguments[0]) in ("cc", "c++", "gcc", "g++", "ninja"):
        note("compiler")
    if event == "exec":
        for library in ("torch", "transformers", "deepspeed"):
            if getattr(arguments[0], "co_filename", "").endswith(f"-packages/{library}/__init__.py"):
                note(library)

def safe_open(path, *arguments, plain=safetensors.safe_open, **options):
    if str(path).endswith("/model.safetensors"):
        note("model")
    return plain(path, *arguments, **options)

sys.addaudithook(on_event)
safetensors.safe_open = safe_open
"""


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("fresh_workers")
def test_one_process_imports_torch_and_only_shards_open_the_model(inputs, tmp_path):
    notes = tmp_path / "watcher" / "notes"
    notes.mkdir(parents=True)
    notes.with_name("sitecustomize.py").write_text(WATCHER)
    compiled = tmp_path / "extensions"
    keys = {"output_dir": "runs", "replicas": 1, "max_steps": 1, "memory": {"kind": "zero3", "shards": 2}}
    (tmp_path / "run.yaml").write_text(json.dumps({**inputs.base, **keys}))
    environment = {**os.environ, "PYTHONPATH": str(notes.parent), "TORCH_EXTENSIONS_DIR": str(compiled)}
    environment.pop("RAY_ADDRESS", None)
    subprocess.run([sys.executable, "-m", "zoray", "train", "run.yaml"], cwd=tmp_path, env=environment, check=True)
    assert Counter(note.stem for note in notes.iterdir()) == {"torch": 1, "transformers": 1, "deepspeed": 2, "model": 2}
    assert not compiled.exists()


@pytest.mark.slow
def test_the_fork_server_starts_before_the_large_imports_of_the_command():
    code = "import sys, launch.cli, launch.runtime.cluster; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"numpy", "pydantic", "ray", "torch"}.isdisjoint(modules)


@pytest.mark.slow
def test_only_the_first_replica_runs_the_whole_self_check_also_after_a_resume(inputs, launch):
    are_whole = []

    def note(coordinator):
        are_whole.extend(bool(reply.self_check) for reply in coordinator.fleet.handshake.replies.values())

    keys = {"replicas": 1, "lr_scheduler_type": "constant"}
    ran = launch(inputs.config(max_steps=3, **keys), at=after({1: grow_to(2), 2: note}))
    launch(inputs.config(max_steps=5, **keys), ran.folder, at=after({4: note}))
    assert are_whole == [True, False, False]
