"""Experiment trackers: TensorBoard, Weights & Biases, and the others that `accelerate.tracking` knows.

Each tracker has its own thread. If it fails or hangs, the run shows a warning and goes on.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Mapping
from dataclasses import asdict
from importlib.util import find_spec
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Any, get_args

from actors.metrics.metrics import METRICS
from actors.metrics.overview import flatten
from actors.metrics.public import public_keys
from actors.protocol.messages import Counters
from zoray.errors import ConfigError, reason
from zoray.ledger.evaluation import LOSS, Evaluation, Metric
from zoray.masking import MASK, mask_secrets
from zoray.run.folder import RunFolder
from zoray.run_file.yaml12 import dump_yaml
from zoray.schema import RunConfig
from zoray.schema.keys import TrackerName
from zoray.step.rollouts.statistics import OF_FUNCTION
from zoray.system.files import make_folder

_EVERY = 10
"""Number of steps over which values are averaged before they are logged."""

_TIMEOUT = 30.0
"""Seconds that a finished run waits for its trackers."""

_UPLOAD_INTERVAL = 120.0
"""Seconds between two uploads of TensorBoard's events, if they are not written to the run's own folder."""

_ALONE = dict.fromkeys(("WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE"), 1) | {
    "LOCAL_RANK": -1
}
"""Values for the variables of torchrun and MPI. With those of a launcher, accelerate would wait for other ranks."""

_MLFLOW_STATUSES = {"done": "FINISHED", "stopped": "KILLED"}

_opening = Lock()


class Trackers:
    """Logs a run to the trackers that `report_to` names.

    Attributes:
        warnings: What the user should know of these trackers before the first step.
    """

    def __init__(self, config: RunConfig, folder: RunFolder) -> None:
        self.warnings = [
            f"{name} records when each value arrives, and perhaps its machine's load and memory. These depend on the "
            "private rows, and epsilon does not cover them: keep its records private, or use report_to: tensorboard"
            for name in chosen(config)
            if config.privacy and name != "tensorboard"
        ]
        self._config = config
        self._folder = folder
        self._path = folder.store.local_folder()
        self._uploaded_at = time.monotonic()
        self._rows: list[Mapping[str, float]] = []
        self._counters = Counters()
        self._metric = LOSS
        self._outcome = "done"
        self._faults: dict[str, str] = {}
        self._queues: dict[Thread, SimpleQueue[Any]] = {}
        for name in chosen(config):
            queue = SimpleQueue[Any]()
            # A daemon, so that the process can end while the tracker hangs.
            thread = Thread(target=self._run, args=(name, queue), name=name, daemon=True)
            self._queues[thread] = queue
            thread.start()

    def begin(self, step: int) -> None:
        """Start at `step`, or go back to it. TensorBoard then hides what was logged for later steps."""
        self._rows = [row for row in self._rows if row["step"] < step]
        self._put((step, None))

    def step(self, row: Mapping[str, float], faults: Counters, metric: Metric = LOSS) -> None:
        """Add a row of `metrics/steps.jsonl`. Every tenth call logs the means and the number of faults so far."""
        self._rows.append(row)
        self._counters = faults
        self._metric = metric
        if (int(row["step"]) + 1) % _EVERY == 0:
            self._log_rows()

    def evaluation(self, step: int, evaluation: Evaluation, metric: Metric = LOSS) -> None:
        """Log an evaluation of the weights at `step`."""
        values = {"eval/loss": evaluation.loss, "eval/standard_error": evaluation.standard_error}
        values[f"eval/{metric.name}"] = metric.value(evaluation.loss)
        others = {"accuracy": evaluation.accuracy, "score": evaluation.score} | evaluation.metric_means
        values |= {f"eval/{name}": value for name, value in others.items() if value is not None}
        self._log(step, values)

    def close(self, outcome: str = "done") -> None:
        """Log what is left, and let the trackers finish, for 30 seconds at most. `outcome` is a `Finish.reason`."""
        self._outcome = outcome
        self._log_rows()
        self._put(None)
        deadline = time.monotonic() + _TIMEOUT
        for thread in self._queues:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                self._faults[thread.name] = f"it has not finished within {_TIMEOUT:g} s"

    def dropped(self) -> list[str]:
        """Return a warning for each tracker that has failed since the last call."""
        faults = self._faults
        self._faults = {}
        return [f"{name} gets no more values of this run: {fault}" for name, fault in faults.items()]

    def _log_rows(self) -> None:
        """Log the means of the steps since the last time."""
        if self._rows:
            values = {metric.tracker: self._mean(metric.column) for metric in METRICS if metric.tracker}
            values[f"train/{self._metric.name}"] = self._metric.value(values["train/loss"])
            seconds = self._mean("seconds") or math.nan
            values["train/tokens_per_second"] = self._mean("tokens") / seconds
            values["train/examples_per_second"] = self._mean("distinct_examples") / seconds
            values |= _latest(self._rows[-1])
            columns = {column for row in self._rows for column in row if column.startswith(OF_FUNCTION)}
            values |= {f"train/{column.replace(':', '.')}": self._mean(column) for column in columns}
            values |= {f"faults/{kind}": float(count) for kind, count in asdict(self._counters).items() if count}
            self._log(int(self._rows[-1]["step"]) + 1, values)
            self._rows = []

    def _mean(self, column: str) -> float:
        finite = [row[column] for row in self._rows if math.isfinite(row.get(column, math.nan))]
        return math.fsum(finite) / len(finite) if finite else math.nan

    def _log(self, step: int, values: Mapping[str, float]) -> None:
        self._put((step, {name: value for name, value in values.items() if math.isfinite(value)}))

    def _put(self, message: tuple[int, dict[str, float] | None] | None) -> None:
        """Send (step, values) to log, (step, None) to start at a step, or None to finish."""
        for thread, queue in self._queues.items():
            if thread.is_alive():
                queue.put(message)

    def _run(self, name: TrackerName, queue: SimpleQueue[Any]) -> None:
        """Pass the messages on to one tracker. Runs in its thread."""
        tracker: Any = None
        options = {"walltime": 0.0} if self._config.privacy and name == "tensorboard" else {}  # hides step times
        try:
            while message := queue.get():
                step, values = message
                if values is not None:
                    tracker.log(values, step=step, **options)
                    self._upload_events(name, _UPLOAD_INTERVAL)
                    continue
                if tracker is not None:
                    tracker.finish()
                tracker = self._start(name, step)
            if tracker is not None:
                _finish(name, tracker, self._outcome)
            self._upload_events(name, 0.0)
        except BaseException as error:  # some libraries raise SystemExit
            masked = mask_secrets(reason(error)).replace(f"://{MASK}@", "://")
            self._faults[name] = f"{type(error).__name__}: {masked}"
            if name == "mlflow" and not os.environ.get("MLFLOW_TRACKING_URI"):
                self._faults[name] += "; name MLflow's server in MLFLOW_TRACKING_URI"

    def _upload_events(self, name: TrackerName, interval: float) -> None:
        """Copy TensorBoard's events to the run's store, unless that was done less than `interval` seconds ago."""
        if name == "tensorboard" and time.monotonic() - self._uploaded_at >= interval:
            self._uploaded_at = time.monotonic()
            self._folder.store.upload(self._path, "tensorboard/events.*")

    def _start(self, name: TrackerName, step: int) -> Any:
        from accelerate import PartialState
        from accelerate.tracking import LOGGER_TYPE_TO_CLASS
        from accelerate.utils import patch_environment

        with _opening, patch_environment(**_ALONE):
            PartialState(cpu=True)  # the trackers ask it whether this is the main process
        run = self._folder.name
        path = self._path
        make_folder(path)
        id_file = f"trackers/{name}"  # by which W&B and MLflow continue a resumed run
        run_id = (self._folder.store.read(id_file) or b"").decode() or None
        options: dict[str, dict[str, Any]] = {
            "tensorboard": {"logging_dir": path, "purge_step": step + 1},
            "wandb": {"name": run, "dir": os.environ.get("WANDB_DIR", path), "id": run_id, "resume": "allow"},
            "mlflow": {"run_name": run, "run_id": run_id},
            "aim": {"logging_dir": path},
            "clearml": {"task_name": run},
            "dvclive": {"dir": str(path / "dvclive"), "resume": True},
            "swanlab": {"experiment_name": run, "logdir": str(path / "swanlab")},
            "trackio": {"name": run, "resume": "allow"},
        }
        # The first argument is a folder for TensorBoard, and a project for the others.
        project = "tensorboard" if name == "tensorboard" else os.environ.get("WANDB_PROJECT", "zoray")
        tracker = LOGGER_TYPE_TO_CLASS[name](project, **options.get(name, {}))
        tracker.start()
        keys = public_keys(self._config.model_dump(mode="json"))
        if name == "tensorboard":
            tracker.log({"configuration": f"```\n{dump_yaml(keys | self._config.scheduled_keys)}```"}, step=step)
        elif run_id is None:
            # MLflow keeps a section as one text, by which runs cannot be compared.
            tracker.store_init_configuration(dict(flatten(keys)) | keys if name == "mlflow" else keys)
            if name in ("wandb", "mlflow"):
                new_id = tracker.run.id if name == "wandb" else tracker.active_run.info.run_id
                self._folder.store.write(id_file, new_id.encode())
        return tracker


def _finish(name: TrackerName, tracker: Any, outcome: str) -> None:
    """End a tracker's run. The classes of accelerate would call every run finished."""
    if name == "mlflow":
        import mlflow

        mlflow.end_run(_MLFLOW_STATUSES.get(outcome, "FAILED"))
    elif name == "wandb":
        tracker.run.finish(exit_code=int(outcome not in ("done", "stopped")))
    else:
        tracker.finish()


def _latest(row: Mapping[str, float]) -> dict[str, float]:
    """Return the values of a row that are totals, or means already. A lower bound has a curve of its own."""
    bound = "_at_least" if row.get("noise_is_lower_bound") else ""
    names = {
        "train/progress": "progress",
        "train/examples": "examples",
        f"train/noise_scale{bound}": "noise_scale",
        f"cluster/useful_replicas{bound}": "useful_replicas",
    }
    return {name: float(row[column]) for name, column in names.items() if column in row}


def installed(name: TrackerName) -> bool:
    """Return whether a tracker can be imported. A folder of its name, which it may have written, does not count."""
    spec = find_spec(name)
    return spec is not None and spec.origin is not None


def chosen(config: RunConfig) -> tuple[TrackerName, ...]:
    """Return the trackers that `report_to` names; `all` are those that are installed."""
    asked = config.report_to if isinstance(config.report_to, list) else [config.report_to]
    return tuple(name for name in get_args(TrackerName) if name in asked or ("all" in asked and installed(name)))


def require(config: RunConfig, machine: str = "this machine") -> None:
    """Raise a `ConfigError` if a tracker is not installed."""
    if missing := [name for name in chosen(config) if not installed(name)]:
        what = f"{' and '.join(missing)} cannot be imported on {machine}, where the coordinator runs."
        raise ConfigError(what, where="report_to", advice=f"pip install {' '.join(missing).replace('_', '-')}")
