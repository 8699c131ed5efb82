"""What `zoray list`, `status`, `watch` and `train` show of a run: while it goes on, and of what came of it."""

from __future__ import annotations

import io
import json
import math
from dataclasses import asdict, replace
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from rich.console import Console

from actors.metrics.status import Progress, ReplicaStatus, RunStatus, Split
from launch.control import Run
from launch.stored.summary import follow, stored_status
from launch.terminal.display import Display
from launch.terminal.outcome import outcome
from launch.terminal.view import chart
from launch.watching import status as commands
from launch.watching.client import RunClient
from zoray.errors import ResourceError, RunError
from zoray.ledger.evaluation import LOSS, Evaluation
from zoray.run.folder import RunFolder

BEFORE, AFTER = Evaluation(40.0, 170.0, 10, 5, 0.0, (4.1, 3.9)), Evaluation(30.0, 95.0, 10, 8, 0.0, (3.1, 2.9))
PROGRESS = Progress(
    step=100,
    max_steps=400,
    activity="training",
    loss=2.0,
    first=BEFORE,
    last=AFTER,
    tokens_per_second=1234.0,
    split=Split(2.0, 1.5, 0.1, 0.4),
    replicas=2,
    sent=1000,
    received=24,
    remaining=3661.0,
    replica_steps=200,
    trainable=1_000_000,
    curve=tuple((float(step), 4.0 - step / 50) for step in range(100)),
)
REPLICAS = tuple(
    ReplicaStatus(f"r{i}", "active", "abcdef0123456789", "host", (77,), 100, 0, "pass 3 of step 100", 5.0)
    for i in range(64)
)
STATUS = RunStatus("r", "running", 64, REPLICAS, PROGRESS, {"stale": 2})


@pytest.fixture
def folder(copied: RunFolder) -> RunFolder:
    return copied


def shown(folder: RunFolder, *said: RunStatus, terminal: bool = False) -> str:
    """What a display prints of these statuses; of a live view, all of its frames."""
    console = Console(file=io.StringIO(), width=100, height=50, force_terminal=terminal, color_system=None)
    with Display(folder, console) as display:
        for status in said:
            display.show(status)
            if terminal:
                console.print("frame")
    return console.file.getvalue()  # type: ignore[attr-defined,no-any-return]


# ---- a run in progress ----


def test_a_terminal_shows_everything_about_a_run(folder: RunFolder) -> None:
    text = shown(folder, STATUS, terminal=True)
    assert "r: training, step 100 of 400" in text and "1:01:01" in text
    assert "loss 3.0000" in text and "accuracy 80.0%" in text
    # 2 bytes for each of a million weights, 200 times, against 1024.
    assert "1.0 KiB; data-parallel training would send 381.5 MiB" in text
    assert "compute 1.500, commit 0.100, wait 0.400" in text
    assert "r11" in text and "r12" not in text and "and 52 more" in text
    assert "stale" not in text


def test_elsewhere_there_is_a_line_for_what_happens(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr("time.monotonic", lambda: now)

    def at(second: float, activity: str, **keys: Any) -> RunStatus:
        nonlocal now
        now = 100.0 + second
        return replace(STATUS, progress=replace(PROGRESS, activity=activity, **keys))

    console = Console(file=io.StringIO(), width=200, markup=False)
    with Display(folder, console) as display:
        display.show(at(0, "loading the model"))
        with folder.log.open("a") as file:
            file.write(
                "2026-12-17 09:04:44,084 INFO    replica r1 joins\n2026-12-17 09:04:44,090 WARNING careful [x]\n"
            )
            file.write("2026-12-17 09:04:45,090 WARNING careful [x]\n")
        display.show(at(1, "evaluating: 0% of 13 batches"))
        display.show(at(30, "evaluating: 65% of 13 batches"))
        display.show(at(32, "evaluating: 70% of 13 batches"))
        display.show(at(33, "training", loss=None, remaining=None))
        display.show(at(34, "training", loss=None))
        display.show(at(44, "training"))
        display.show(at(45, "training", step=101))
        display.show(at(60, "training", remaining=5.0))
    assert console.file.getvalue().splitlines() == [  # type: ignore[attr-defined]
        "after 100 steps: loading the model",
        "replica r1 joins",
        "warning: careful [x]",
        "after 100 steps: evaluating: 0% of 13 batches",
        "after 100 steps: evaluating: 70% of 13 batches",
        "next step  1:01:01 left",
        "step 100/400  loss 2.0000  2 s per step  1:01:01 left",
    ]


def test_no_line_comes_twice_around_snapshots(folder: RunFolder) -> None:
    output = io.StringIO()
    with Display(folder, Console(file=output), follows_log=False) as display:
        for step in (100, 200):
            for activity in ("training", "writing a snapshot", "training"):
                display.show(replace(STATUS, progress=replace(PROGRESS, step=step, activity=activity)))
    lines = output.getvalue().splitlines()
    assert len(lines) == len(set(lines)) and sum("snapshot" in line for line in lines) == 2


def test_a_step_is_not_repeated_when_replicas_come_and_go(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    output = io.StringIO()
    steps_and_targets = [(100, 64), (100, 65), (100, 65), (101, 65), (101, 65), (101, 64), (102, 64)]
    with Display(folder, Console(file=output, width=200), follows_log=False) as display:
        for minute, (step, target) in enumerate(steps_and_targets):
            monkeypatch.setattr("time.monotonic", lambda now=60 * minute: now)
            display.show(replace(STATUS, target=target, progress=replace(PROGRESS, step=step)))
    lines = output.getvalue().splitlines()
    assert [line.split()[1] for line in lines if "loss" in line] == ["100/400", "101/400", "102/400"]
    assert ["64 of 65" in line for line in lines] == [False, True, True, False]


@pytest.mark.parametrize("private", [False, True])
def test_a_silent_phase_is_repeated_with_its_time(
    folder: RunFolder, monkeypatch: pytest.MonkeyPatch, private: bool
) -> None:
    status = replace(STATUS, progress=replace(PROGRESS, activity="evaluating", hides_times=private))
    output = io.StringIO()
    with Display(folder, Console(file=output), follows_log=False) as display:
        for second in range(3600):
            monkeypatch.setattr("time.monotonic", lambda now=second: now)
            display.show(status)
    _, *repeated = output.getvalue().splitlines()
    if private:
        assert not repeated
    else:
        assert "0:30" in repeated[0] and "1:00" in repeated[1] and len(repeated) < 30


@pytest.mark.parametrize("terminal", [False, True])
def test_missing_replicas_are_shown_beside_the_target(folder: RunFolder, terminal: bool) -> None:
    replicas = (REPLICAS[0], replace(REPLICAS[1], state="starting"))
    text = shown(folder, replace(STATUS, target=5, replicas=replicas), terminal=terminal)
    assert "1 of 5 replicas" in text
    assert ("1 starting" in text and "3 waiting" in text) is terminal


def test_a_falling_loss_falls() -> None:
    lines = chart(((0, 4.0), (1, 3.0), (2, 2.0)), 40)
    assert all(len(line) == 40 for line in lines)
    assert "4.0000" in lines[0] and "2.0000" in lines[-1]
    assert lines[0][10] == "█" and lines[0][-1] == " " and lines[-1][-1] == "▁"
    assert chart(((0, 4.0),), 40) == [] and chart(((0, 4.0), (1, 4.0)), 40)


def test_watch_shows_a_run_until_it_ends(
    folder: RunFolder, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    lock = folder.store.lock().acquire()
    folder.write_state({"state": "running"})
    answers = iter([STATUS, ResourceError("no answer"), STATUS])

    def status(self: Run) -> RunStatus:
        if isinstance(answer := next(answers), ResourceError):
            raise answer
        return answer

    def sleep(seconds: float) -> None:
        if answers.__length_hint__() == 0:
            folder.write_state({"state": "done", "step": 6, "text": "all 6 steps are committed"})

    monkeypatch.setattr(RunClient, "status", status)
    monkeypatch.setattr("time.sleep", sleep)
    commands.watch("tiny", str(folder.path.parent))
    lock.release()
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("step 100/400")
    assert "tiny: all 6 steps are committed" in lines


def test_a_run_is_followed_while_its_coordinator_does_not_answer(
    folder: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder.write_state({"state": "running"})
    calls = list[str]()

    def blocked() -> RunStatus:
        calls.append("status")
        if len(calls) == 4:
            folder.write_state({"state": "stopped"})
        raise ResourceError("no answer")

    monkeypatch.setattr("time.sleep", lambda seconds: None)
    with folder.store.lock():
        follow(folder, blocked, Mock())
    assert len(calls) == 4


@pytest.mark.slow
@pytest.mark.parametrize(("verb", "arguments"), [("scale", [3]), ("stop", [])])
@pytest.mark.parametrize("state", [{}, {"state": "stopped"}], ids=["new", "resumed"])
def test_a_request_waits_for_a_coordinator_that_is_starting(folder, monkeypatch, verb, arguments, state):
    asked = []

    def reply(method, url, headers, timeout):
        asked.append(urlsplit(url).path)
        return Mock(content=json.dumps(asdict(STATUS)).encode())

    def start_coordinator(seconds):
        folder.store.keep_token("secret")
        folder.write_state({"state": "running", "metrics_url": "http://localhost:1/metrics"})

    folder.write_state(state)
    monkeypatch.setattr("zoray.system.direct_http.request", reply)
    with folder.store.lock():
        monkeypatch.setattr("time.sleep", start_coordinator)
        getattr(RunClient(str(folder.path)), verb)(*arguments)
    assert asked == [f"/{verb}"]


# ---- a run that is over ----


def test_a_job_that_ends_while_its_status_is_read_is_not_lost(folder, monkeypatch):
    def end_job():
        folder.write_state({"state": "stopped", "text": "as asked"})

    folder.write_state({"state": "running"})
    monkeypatch.setattr(folder.store, "owner", end_job)
    status = stored_status(folder)
    assert (status.state, status.text) == ("stopped", "as asked")


def test_a_killed_job_is_an_error_that_says_how_to_go_on(folder: RunFolder) -> None:
    folder.write_state({"state": "running"})
    assert stored_status(folder).state == "lost"
    with pytest.raises(RunError, match="is lost") as caught:
        commands.watch("tiny", str(folder.path.parent))
    assert f"zoray resume {folder.reference}" in str(caught.value.advice)


def test_a_run_that_was_killed_before_its_first_step_cannot_go_on(
    folder: RunFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    folder.write_state({"state": "starting"})
    (folder.ledger / "commits.bin").unlink()
    commands.show("tiny", False, str(folder.path.parent))
    shown = capsys.readouterr().out
    assert "remove" in shown and "zoray resume" not in shown


def test_the_outcome_has_the_scores_before_and_after(folder: RunFolder) -> None:
    (folder.path / "metrics" / "evaluations.jsonl").unlink()
    assert "training loss" in outcome(folder, 6)[0]
    folder.append("evaluations", {"step": 0, **asdict(BEFORE)})
    assert outcome(folder, 0) == [f"held-out {BEFORE.text(LOSS)} before the first step, on 10 examples"]
    folder.append("evaluations", {"step": 6, **asdict(AFTER)})
    assert outcome(folder, 6) == [
        "held-out accuracy 80.0% after 6 steps, 50.0% before, on 10 examples",
        "held-out loss 3.0000 after 6 steps, 4.0000 before: 1.0000 ± 0.0000 lower",
    ]


def test_a_single_step_has_no_plural(folder: RunFolder) -> None:
    folder.forget("evaluations", -1)
    folder.append("evaluations", {"step": 0, **asdict(BEFORE)})
    folder.append("evaluations", {"step": 1, **asdict(AFTER)})
    assert all("after 1 step," in text for text in outcome(folder, 1)[:2])


def test_a_small_difference_is_said_to_be_chance(folder: RunFolder) -> None:
    folder.append("evaluations", {"step": 0, **asdict(BEFORE)})
    folder.append("evaluations", {"step": 6, **asdict(replace(AFTER, loss_sum=39.5, part_losses=(4.3, 3.6)))})
    assert "may be chance" in outcome(folder, 6)[1]


@pytest.mark.parametrize("parts", [(3.0,), (3.0, math.nan)])
def test_evaluations_of_other_batches_are_compared_without_an_error(parts: Any, folder: RunFolder) -> None:
    """As after `zoray resume RUN max_eval_samples=...`, or where a whole batch has no reward."""
    folder.append("evaluations", {"step": 0, **asdict(BEFORE)})
    folder.append("evaluations", {"step": 6, **asdict(replace(AFTER, part_losses=parts))})
    assert outcome(folder, 6)[1].endswith("4.0000 before: 1.0000 lower")


def test_an_older_evaluation_is_not_shown_as_the_result(folder: RunFolder) -> None:
    assert "not evaluated after 9 steps: `zoray eval" in outcome(folder, 9)[-1]


def test_status_and_list_as_json(folder: RunFolder, capsys: pytest.CaptureFixture[str]) -> None:
    folder.write_state({"state": "stopped", "step": 6, "text": "stopped at step 6"})
    folder.append("steps", {**next(folder.rows("steps")), "step": 5, "loss": float("nan")})
    runs = str(folder.path.parent)
    commands.listing(True, runs)
    (listed,) = json.loads(capsys.readouterr().out, parse_constant=pytest.fail)
    commands.show("tiny", True, runs)
    assert listed == json.loads(capsys.readouterr().out)
    evaluated = folder.last("evaluations")
    assert evaluated is not None
    assert listed == {
        "date": None,
        "model": folder.config().model,
        "held_out": f"loss {evaluated['loss']:.4f} ± {evaluated['standard_error']:.4f}",
        "distinct_examples": 0,
        "forwards": 0,
        "machine_seconds": {},
        "metric": {"name": "loss", "sign": 1},
        "name": "tiny",
        "path": str(folder.path),
        "reference": str(folder.path),
        "state": "stopped",
        "step": 6,
        "max_steps": 6,
        "loss": None,
        "text": "stopped at step 6",
        "adapter_only": False,
        "goodput": None,
        "transfer_share": None,
        "least_useful_replicas": None,
        "most_useful_replicas": None,
        "batch_limit": 0,
        "is_limited_by_noise": False,
        "epsilon": None,
        "held_out_step": 6,
        "held_out_loss": evaluated["loss"],
        "held_out_accuracy": evaluated["accuracy"],
        "held_out_metrics": {},
        "done": None,
        "batch_size": 0,
        "passes": 0,
        "examples_per_second": 0.0,
        "noise_scale": None,
        "useful_replicas": None,
        "noise_is_lower_bound": False,
        "sites": 0,
        "waiting": None,
        "advised_delay": 0,
        "lacks_passes": False,
    }


def test_a_program_gets_the_status_of_a_stored_run_with_its_history(folder: RunFolder) -> None:
    progress = Run(folder.address, after_end=True).status().progress
    assert progress.curve == tuple((row["step"], row["loss"]) for row in folder.rows("steps"))
    assert progress.last.loss == folder.last("evaluations")["loss"]
    assert replace(progress, curve=(), first=None, last=None) == stored_status(folder).progress


def test_evaluations_on_other_data_are_not_compared(folder: RunFolder, capsys: pytest.CaptureFixture[str]) -> None:
    (folder.path / "metrics" / "evaluations.jsonl").unlink()
    for step, loss, data in ((0, 5.0, "old"), (2, 1.0, "old"), (4, 3.0, "new")):
        sums = asdict(replace(BEFORE, loss_sum=loss * BEFORE.count))
        folder.append("evaluations", {"step": step, "loss": loss, **sums, "data": data})
    text = "\n".join(outcome(folder, 6))
    assert "3.0000" in text and "--step 0" in text and "5.0000" not in text and "best" not in text
    commands.listing(False, str(folder.path.parent))
    assert "3.0000 at step 4" in capsys.readouterr().out
