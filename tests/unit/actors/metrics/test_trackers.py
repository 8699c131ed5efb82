"""Experiment trackers log what users look for, and never hold up or end a run."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from accelerate import tracking

from actors.metrics.trackers import Trackers, chosen, require
from actors.protocol.messages import Counters
from zoray.errors import ConfigError
from zoray.ledger.evaluation import REWARD, Evaluation
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig


def config(report_to: Any) -> RunConfig:
    return RunConfig(model="m", max_steps=100, task={"kind": "causal_lm", "train": "t"}, report_to=report_to)


def report(trackers: Trackers, steps: range, loss: float = 1.0) -> None:
    names = ("gradient_rms", "gradient_noise", "step_factor", "nonfinite", "seconds", "probe_seconds", "commit_seconds")
    for step in steps:
        row = {**dict.fromkeys(names, 2.0), "wait_seconds": 0.0, "replicas": 2, "tokens": 64.0}
        trackers.step({**row, "step": step, "loss": loss + step, "learning_rate": 0.5}, Counters(lost=1))


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    return RunFolder(tmp_path)


@pytest.mark.slow
def test_tensorboard_shows_a_run_that_was_resumed_and_went_back(folder: RunFolder) -> None:
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    trackers = Trackers(config("tensorboard"), folder)
    trackers.begin(0)
    trackers.evaluation(0, Evaluation(30.0, 100.0, 10, 5))
    report(trackers, range(30), loss=100.0)
    trackers.begin(20)
    trackers.close()
    resumed = Trackers(config("tensorboard"), folder)
    resumed.begin(20)
    report(resumed, range(20, 40))
    resumed.close()
    assert trackers.dropped() == resumed.dropped() == []
    found = accumulator.EventAccumulator(str(folder.path / "tensorboard")).Reload()
    curves = {tag: {event.step: event.value for event in found.Scalars(tag)} for tag in found.Tags()["scalars"]}
    assert curves["train/loss"] == {10: 104.5, 20: 114.5, 30: 25.5, 40: 35.5}
    assert curves["train/learning_rate"][40] == 0.5 and curves["train/tokens_per_second"][40] == 32.0
    assert curves["eval/loss"] == {0: 3.0} and curves["eval/accuracy"] == {0: 0.5}
    assert curves["faults/lost"][10] == 1.0


class Failing(tracking.GeneralTracker):
    """Cannot reach its server."""

    name, requires_logging_directory, tracker = "wandb", False, None

    def __init__(self, project: str, **options: Any) -> None:
        super().__init__()

    def start(self) -> None:
        raise SystemExit("no route to https://me:secret@host\nand more")


class Hanging(Failing):
    """Waits for its server until the test ends."""

    released = threading.Event()

    def start(self) -> None:
        self.released.wait()


@pytest.fixture
def broken(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setitem(tracking.LOGGER_TYPE_TO_CLASS, "wandb", Failing)
    monkeypatch.setitem(tracking.LOGGER_TYPE_TO_CLASS, "mlflow", Hanging)
    monkeypatch.setattr("actors.metrics.trackers._TIMEOUT", 0.01)
    yield
    Hanging.released.set()


def test_a_tracker_that_fails_or_hangs_costs_one_warning(broken: None, folder: RunFolder) -> None:
    trackers = Trackers(config(["wandb", "mlflow"]), folder)
    trackers.begin(0)
    report(trackers, range(20))
    next(iter(trackers._queues)).join()
    trackers.close()
    failed, hanging = sorted(trackers.dropped(), reverse=True)
    assert "wandb" in failed and failed.endswith("SystemExit: no route to https://host")
    assert "mlflow" in hanging and "has not finished" in hanging
    assert trackers.dropped() == []


def test_report_to_names_one_or_several_or_all_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actors.metrics.trackers.installed", lambda name: name in ("tensorboard", "aim"))
    assert chosen(config("none")) == ()
    assert chosen(config("all")) == ("tensorboard", "aim")
    require(config(["aim"]))
    with pytest.raises(ConfigError, match="comet_ml cannot be imported on head") as caught:
        require(config(["aim", "comet_ml"]), "head")
    assert caught.value.advice == "pip install comet-ml"


@pytest.mark.parametrize(("outcome", "status"), [("done", "FINISHED"), ("stopped", "KILLED"), ("numerics", "FAILED")])
def test_mlflow_gets_rewards_single_keys_and_the_outcome_under_a_launcher(outcome, status, folder, monkeypatch):
    tracker = Mock(**{"active_run.info.run_id": "a"})
    monkeypatch.setitem(tracking.LOGGER_TYPE_TO_CLASS, "mlflow", lambda *_, **__: tracker)
    monkeypatch.setitem(sys.modules, "mlflow", mlflow := Mock())
    monkeypatch.setattr("accelerate.PartialState._shared_state", {})
    for name, value in {"WORLD_SIZE": "2", "RANK": "1", "LOCAL_RANK": "1"}.items():
        monkeypatch.setenv(name, value)
    trackers = Trackers(config("mlflow"), folder)
    trackers.begin(0)
    trackers.evaluation(0, Evaluation(-30.0, 100.0, 10, 0), REWARD)
    trackers.close(outcome)
    assert trackers.dropped() == []
    assert tracker.log.call_args.args[0]["eval/reward"] == 3.0
    assert tracker.store_init_configuration.call_args.args[0]["task.train"] == "t"
    mlflow.end_run.assert_called_once_with(status)
