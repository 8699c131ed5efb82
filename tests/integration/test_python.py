"""`zoray.train` on a real Ray: in a script of its own, and in the Ray of this process."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys

import pytest

import zoray
from tests.support import hold
from tests.support.commands import PYTHON
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

MODEL = str(ROOT / "tests" / "model")
ROWS = [{"prompt": f"Return the {word}"} for word in ("list", "value", "number", "name", "path", "file")]
KEYS = {"model": MODEL, "optimizer": "adamw", "max_steps": 6, "replicas": 1, "batch_size": 2}

REWARDS = """
def vowels(completions):
    return [float(sum(map(text.count, "aeiou"))) for text in completions]
"""

SCRIPT = """
import json, os, pathlib, signal, sys, threading, time
import psutil, rewards, zoray

def state():
    return dict(os.environ), [signal.getsignal(number) for number in signal.valid_signals()], list(sys.path)

def interrupt_after_a_step():
    steps = pathlib.Path("runs/called/metrics/steps.jsonl")
    while not (steps.exists() and steps.stat().st_size):
        time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGINT)

keys, rows = json.loads(sys.argv[1])
task = {"prompts": rows, "reward": rewards.vowels, "max_new_tokens": 4, "max_length": 32}
before = state()
threading.Thread(target=interrupt_after_a_step, daemon=True).start()
try:
    zoray.train(task=task, run_name="called", **keys)
except KeyboardInterrupt:
    assert state() == before and not psutil.Process().children() and "ray" not in sys.modules
    print("interrupted:", zoray.open("called").status().state)
"""


@pytest.mark.release
def test_an_interrupted_call_is_resumed_without_its_script_to_the_ledger_of_the_command(tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    (project / "rewards.py").write_text(REWARDS)
    (project / "launch.py").write_text(SCRIPT)  # a usual name for a script
    (project / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    task = {"prompts": "rows.jsonl", "reward": "rewards:vowels", "max_new_tokens": 4, "max_length": 32}
    (project / "run.yaml").write_text(json.dumps({**KEYS, "task": task}))
    runs = tmp_path / "runs"

    def python(*words, python_command=PYTHON, **variables):
        environment = {**os.environ, **variables}
        done = subprocess.run([*python_command, *words], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (tmp_path / "hold").write_text("1")
    held = hold.environment(tmp_path / "hold") | {"PYTHONPATH": str(ROOT)}
    # No fork: the script looks at what the call has imported.
    printed = python("project/launch.py", json.dumps([KEYS, ROWS]), python_command=[sys.executable], **held)
    assert "interrupted: stopped" in printed
    python("-m", "zoray", "train", "project/run.yaml", "run_name=command")
    project.rename(tmp_path / "gone")
    (runs / "called").rename(runs / "moved")
    python("-m", "zoray", "resume", "moved")
    assert (runs / "moved/ledger/commits.bin").read_bytes() == (runs / "command/ledger/commits.bin").read_bytes()


def test_a_run_in_the_programs_ray_is_started_from_a_thread_and_controlled(local_ray, tmp_path):
    import ray
    import ray.data

    class Sign(zoray.SlopeOptimizer):
        def direction(self, gradient, moments, count):
            return gradient.sign()

    class Words(zoray.Encoder):
        def encode(self, rows):
            for cells, place in rows:
                yield from self.encode_pairs([("Return", cells["prompt"].removeprefix("Return"), place)])

    class Own(zoray.TaskSection):
        encoder = Words

        @property
        def columns(self):
            return {"prompt": "text"}

    keys = KEYS | {"optimizer": Sign, "learning_rate": 1e-3, "max_steps": 10**6, "lr_scheduler_type": "constant"}
    task = {"kind": Own, "train": ray.data.from_items(ROWS)}
    run = asyncio.run(asyncio.to_thread(zoray.train, task=task, output_dir=tmp_path, wait=False, **keys))
    try:
        assert run.status().state == "starting"
        run.scale(1)
        while (status := run.status()).progress.step < 2:
            assert status.state in ("starting", "running")
        assert status.replicas[0].node == ray.get_runtime_context().get_node_id()
    finally:
        run.stop()
    step = run.status().progress.step
    assert run.status().state == "stopped"
    assert run.resume(max_steps=step + 2).status().state == "done"
    assert zoray.open(run.name, tmp_path).history()["step"].to_pylist() == list(range(step + 2))
