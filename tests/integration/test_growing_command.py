"""A batch that changes, with the command as a user has it."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.commands import read_until, start, zoray
from zoray.run.folder import RunFolder
from zoray.step.pacing.pace import pace_before

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.usefixtures("shared_ray")]

TESTS = Path(__file__).parents[1]


def output(folder: Path, *words: str) -> str:
    done = zoray(folder, *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def advised(folder: Path, run: str) -> list[str]:
    """Return the words of the command that `log --schedule` prints."""
    return shlex.split(output(folder, "ledger", run, "--schedule").splitlines()[-1])[1:]


@contextmanager
def until_batch(batch: int, run: RunFolder, folder: Path, *words: str) -> Iterator[None]:
    """Train during the block, and then until a step has had this batch."""
    with start(folder, *words) as process:
        try:
            read_until(process, "step ")
            yield
            while (run.last("steps") or {}).get("batch_size") != batch:
                assert process.poll() is None
                time.sleep(0.05)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGINT)
            print(process.communicate(timeout=120)[0])


@pytest.mark.release
def test_a_run_that_was_scaled_and_resumed_is_repeated_by_its_schedule(workplace: Path) -> None:
    one_pass = ("directions_per_pass=4", "replicas=1", "max_steps=100000", "max_batch_size=16")
    run = RunFolder(workplace / "runs" / "a")
    with until_batch(16, run, workplace, "train", "run.yaml", *one_pass):
        assert "16 examples a step" in output(workplace, "scale", "a", "2", "--grow")
    with run.store.open_ledger() as ledger:
        length = f"max_steps={int(pace_before(ledger).progress) + 9}"
    assert "zoray export a" in output(workplace, "resume", "a", length)
    status = json.loads(output(workplace, "status", "a", "--json"))
    assert status["state"] == "done" and status["step"] < status["done"] == status["max_steps"]
    assert "finished" in output(workplace, "train", "--or-resume", "run.yaml", *one_pass, length)

    output(workplace, *advised(workplace, "a"), "replicas=1")
    first = run.last("digests")
    again = RunFolder(workplace / "runs" / "a-again").last("digests")
    assert (again["step"], again["digest"]) == (first["step"], first["digest"])


@pytest.mark.release
def test_a_run_of_the_last_release_goes_on_with_a_growing_batch(workplace: Path) -> None:
    for release in ("0.2.0", "0.3.0"):  # the later reads the data of the first
        shutil.copytree(TESTS / "compatibility" / release, workplace / "runs", dirs_exist_ok=True)
    run = RunFolder(workplace / "runs" / "v3-adamw")
    config = run.config_path
    config.write_text(config.read_text().replace('"@MODEL@"', json.dumps(str(TESTS / "model"))))
    ledger = run.ledger / "commits.bin"
    before = ledger.read_bytes()
    with until_batch(12, run, workplace, "resume", "v3-adamw", "grow=replicas", "replicas=3", "max_steps=100000"):
        pass
    assert ledger.read_bytes().startswith(before)
    assert ": 12}" in output(workplace, "ledger", "v3-adamw", "--schedule")
    assert "skipped or repeated" in output(workplace, "verify", "v3-adamw")
    assert "batch: 12 examples, in 3 passes" in output(workplace, "status", "v3-adamw")
