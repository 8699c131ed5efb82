"""The trials of `zoray tune`.

Each is an ordinary run in a folder of its own, with the same directions, batches and held-out examples. An interrupted
search continues from these folders.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console

from actors.cluster.pool import ReplicaPool
from actors.in_process import run_here
from launch.training.halving import Losses, Result, Trial
from zoray._core.ledger.log import Ledger
from zoray._core.runs import RunFolder
from zoray._core.schema import RunConfig, changed
from zoray.errors import RunError

_NOT_IN_TRIALS = {"warmup_steps", "warmup_ratio", "num_train_epochs", "load_best_model_at_end"}

_GUESS_STEPS = 20
"""Steps of the run that finds a first guess."""


class Search:
    """Runs the trials of a search in folders under `study`."""

    def __init__(self, config: RunConfig, study: Path, pool: ReplicaPool, console: Console) -> None:
        self._config = config
        self._study = study
        self._pool = pool
        self._console = console

    def settle_dtype(self) -> RunConfig:
        """Return the configuration without `dtype: auto`, so that all trials have one. A run of one step chooses it."""
        if self._config.dtype == "auto":
            self._config = self._config.with_dtype(self._train("dtype", 1, {}).config().dtype)
        return self._config

    def run(self, trials: Sequence[Trial], steps: int) -> list[Result]:
        """Train trials up to a step. Return the losses of their evaluations there."""
        self._console.print(f"{steps} steps of each of {len(trials)} trials")
        results = []
        for trial in trials:
            keys = {name: value for name, value in trial._asdict().items() if name not in self._config.unused_keys}
            self._train(_name(trial), steps, keys)
            results.append(Result(trial, self.losses(trial, steps)))
            loss = f"held-out loss {results[-1].loss:.4f}" if results[-1].losses else "diverged"
            self._console.print(f"  {self.words(trial)}: {loss}")
        return results

    def words(self, trial: Trial) -> str:
        """Describe a trial: its learning rate, and its epsilon if that differs from the configuration's."""
        epsilon = "" if trial.epsilon == self._config.epsilon else f", epsilon {trial.epsilon:g}"
        return f"learning_rate {trial.learning_rate:g}{epsilon}"

    def losses(self, trial: Trial, step: int) -> Losses:
        """Return the losses of a trial's evaluation at a step."""
        rows = RunFolder(self._study / _name(trial)).rows("evaluations")
        return next((tuple(row["part_losses"]) for row in rows if row["step"] == step), ())

    def first_guess(self) -> float:
        """Return the learning rate whose steps are as long as those of `curvature`, which needs no tuning."""
        self._console.print(f"{_GUESS_STEPS} steps with method curvature for a first guess")
        folder = self._train("first-guess", _GUESS_STEPS, {"method": "curvature", "learning_rate": None})
        if folder.read_state().get("state") == "numerics":
            raise RunError(folder.read_state()["text"], where=str(folder.path), advice="see the run's log")
        slopes = {row["step"]: row["gradient_rms"] for row in folder.rows("steps")}
        with Ledger.open(folder.ledger, repair=False) as ledger:
            commits = list(ledger.commits(_GUESS_STEPS // 2))
        # A step is learning rate / directions * sum of weight * direction. FZOO's weights have a mean square near 1.
        rates = [
            commit.eta
            * math.hypot(*commit.coefficients)
            * math.sqrt(len(commit.coefficients))
            / (slopes[commit.step] if self._config.method == "mezo" else 1.0)
            for commit in commits
        ]
        self._console.print(f"  learning_rate {median(rates):.1g}")
        return median(rates)

    def _train(self, name: str, steps: int, keys: dict[str, Any]) -> RunFolder:
        """Train a trial up to a step, unless that was done before."""
        fixed = {"output_dir": str(self._study), "run_name": name, "report_to": "none", "eval_steps": None}
        schedule = {"max_steps": steps, "lr_scheduler_type": "constant"}
        config = RunConfig.model_validate(
            {**self._config.model_dump(exclude=_NOT_IN_TRIALS), **fixed, **schedule, **keys}
        )
        folder = RunFolder(self._study / name)
        resume = (folder.ledger / "commits.bin").exists()
        if resume:
            self._require_same_run(folder.config(), config)
            diverged = folder.read_state().get("state") == "numerics"
            if diverged or any(row["step"] == steps for row in folder.rows("evaluations")):
                return folder
            if any(row["step"] >= steps for row in folder.rows("steps")):
                resume = False  # an earlier search took it further, and did not evaluate it here
            else:
                folder.write_config(config)
        if not resume:
            shutil.rmtree(folder.path, ignore_errors=True)
            RunFolder.create(config, name)
        with self._console.status(name) as status:
            ended = run_here(
                config,
                folder,
                self._pool,
                lambda progress: status.update(f"{name}: {progress.activity}, step {progress.step}/{steps}"),
                resume,
            )
        if ended.state not in ("done", "numerics"):
            advice = "the same command continues the search"
            raise RunError(ended.text or ended.state, where=str(folder.path), advice=advice)
        return folder

    def _require_same_run(self, before: RunConfig, config: RunConfig) -> None:
        differences = changed(before, config.with_dtype(before.dtype))
        if differences or before.files != config.files:
            what = differences[0][0] if differences else "The model or the data"
            raise RunError(
                f"{what} was another one when this search began.",
                where=str(self._study),
                advice="delete that folder, or give another run_name",
            )


def _name(trial: Trial) -> str:
    return f"lr{trial.learning_rate:g}-eps{trial.epsilon:g}"
