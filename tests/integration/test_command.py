"""The command as a user has it: its own process and real signals, and its own Ray where that matters."""

from __future__ import annotations

import json
import os
import re
import signal
from pathlib import Path

import psutil
import pytest

from actors.transport.link import Stage
from tests.support.commands import read_until, start, zoray
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder

pytestmark = pytest.mark.slow


def run_folder(workplace: Path) -> RunFolder:
    return RunFolder.find("a", str(workplace / "runs"))


def commits(workplace: Path) -> list[bytes]:
    """The commits of the run, whose ledger must be whole."""
    with Ledger.open(run_folder(workplace).ledger) as ledger:
        assert not ledger.warnings
        return [commit.encode() for commit in ledger.commits()]


def test_a_run_is_started_scaled_stopped_continued_and_verified(
    workplace: Path, fresh_workers: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"GPU": 2}')  # Ray counts them, and torch cannot use them
    with start(workplace, "train", "run.yaml", "replicas=1") as process:
        read_until(process, "step ")
        assert run_folder(workplace).config().gpus_per_replica == 0
        assert zoray(workplace, "scale", "a", "2").returncode == 0
        assert json.loads(zoray(workplace, "status", "a", "--json").stdout)["target"] == 2
        # As a terminal does on Ctrl-C.
        os.killpg(process.pid, signal.SIGINT)
        text = process.communicate(timeout=120)[0]
    assert process.returncode == 130 and "zoray resume a" in text and "Traceback" not in text, text
    before = commits(workplace)
    assert 0 < len(before) < 1000

    done = zoray(workplace, "resume", "a", f"max_steps={len(before) + 5}")
    assert done.returncode == 0 and "zoray export a" in done.stdout, done.stdout + done.stderr
    assert f"step {len(before)}" in done.stdout and commits(workplace)[:-5] == before
    checked = zoray(workplace, "verify", "a")
    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert run_folder(workplace).last("digests")["digest"] in checked.stdout


@pytest.mark.release
def test_a_signal_before_the_first_step_leaves_nothing_behind(workplace: Path, fresh_workers: None) -> None:
    """A fork would have loaded the model before the signal comes."""
    with start(workplace, "train", "run.yaml") as process:
        read_until(process, Stage.LOADING.value)
        process.send_signal(signal.SIGTERM)
        text = process.communicate(timeout=60)[0]
    assert process.returncode == 130 and "stopped" in text.splitlines()[-1], text
    assert "***" not in text and not (workplace / "runs" / "a").exists()


@pytest.mark.release
def test_the_same_command_starts_a_run_and_continues_it(workplace: Path, shared_ray: None) -> None:
    """As a Kubernetes Job gives it. Before the first time, a start was killed that left nothing but a folder."""
    command = ("train", "--or-resume", "run.yaml", "replicas=1")
    (workplace / "runs" / "a" / "metrics").mkdir(parents=True)
    outputs = []
    for goal in (2, 4, 4):
        done = zoray(workplace, *command, f"max_steps={goal}")
        assert done.returncode == 0, done.stdout + done.stderr
        assert len(commits(workplace)) == goal
        outputs.append(done.stdout)
    assert re.search(r"(continu|resum).* step 2", outputs[1]) and "finished" in outputs[2]


@pytest.mark.release
def test_a_signal_that_ends_the_coordinator_too_is_an_interruption(workplace: Path) -> None:
    """As `timeout`, Slurm and systemd send it: to the processes of the run's own Ray as well."""
    with start(workplace, "train", "run.yaml") as process:
        read_until(process, "step ")
        coordinator = run_folder(workplace).read_state()["pid"]
        # Or it might stop at the end of a step before it is killed.
        os.kill(coordinator, signal.SIGSTOP)
        process.send_signal(signal.SIGTERM)
        os.kill(coordinator, signal.SIGKILL)
        text = process.communicate(timeout=120)[0]
    assert process.returncode == 130 and "signal" in text and "zoray resume a" in text, text


def test_failures_have_an_exit_status_and_leave_no_folder_without_a_step(workplace: Path, shared_ray: None) -> None:
    diverging = zoray(workplace, "train", "run.yaml", "learning_rate=1e30", "task.eval=null")
    assert diverging.returncode == 8 and "learning_rate" in diverging.stderr, diverging.stdout + diverging.stderr
    before, _, after = diverging.stdout.partition("started at step 0")
    assert "warning: learning_rate" in before
    assert "error" in after and "learning_rate" not in after  # the advice comes once
    again = zoray(workplace, "train", "run.yaml")
    assert again.returncode == 6 and "runs/a" in again.stderr
    for key, status in (("model=/no/such/model", 4), ("trainable=no_such_layer", 2)):
        refused = zoray(workplace, "train", "run.yaml", "run_name=b", key)
        assert refused.returncode == status and not (workplace / "runs" / "b").exists(), refused.stderr


@pytest.mark.release
def test_tune_ends_with_the_command_that_trains_with_the_best_learning_rate(workplace: Path, shared_ray: None) -> None:
    words = ("tune", "run.yaml", "--learning-rates", "0.03,0.1,1000", "--steps", "12")
    done = zoray(workplace, *words)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^  zoray train run.yaml learning_rate=0\.(03|1)$", done.stdout, re.MULTILINE)
    # The same search again finds its trials done.
    best = json.loads(zoray(workplace, *words, "--json").stdout)["best"]
    assert best.keys() == {"learning_rate", "method"} and f"method {best['method']}" in done.stdout
    # Each trial is an ordinary run.
    assert zoray(workplace, "verify", "runs/a-tune/lr0.1-eps0.001").returncode == 0


@pytest.mark.parametrize("line", [pytest.param(Stage.LOADING.value, marks=pytest.mark.release), "step "])
def test_a_run_whose_raylet_dies_ends_at_once_and_names_its_log(line: str, workplace: Path) -> None:
    with start(workplace, "train", "run.yaml") as process:
        try:
            read_until(process, line)
            raylet = psutil.Process(run_folder(workplace).read_state()["pid"]).parent()
            assert raylet.name() == "raylet"
            raylet.kill()
            text = process.communicate(timeout=60)[0]
        finally:
            process.kill()
    assert process.returncode == 7 and "raylet.out" in text and "takes over" not in text, text
