"""`zoray tune`: find the learning rate of a run by short runs on its own model and data.

Each trial is an ordinary run in a folder of its own, with the same directions, batches and held-out examples. An
interrupted search continues from these folders.
"""

from __future__ import annotations

import json
import math
import shlex
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any, NamedTuple

from rich.console import Console

from actors.coordinator import run_here
from actors.pool import ReplicaPool
from launch.cluster import connect
from launch.preflight import check_inputs, check_machine
from zoray.config import RunConfig, changed, load
from zoray.config.yaml12 import read_document
from zoray.errors import ConfigError, RunError, ZorayError
from zoray.ledger.log import Ledger
from zoray.models.source import pin_revision
from zoray.runs import RunFolder

_FACTORS = (0.03, 0.1, 0.3, 1.0, 3.0, 10.0)
"""Learning rates to try, as multiples of the first guess."""

_GUESS_STEPS = 20
"""Steps of the run that finds a first guess."""


def tune(
    path: str,
    overrides: Sequence[str],
    learning_rates: str | None,
    epsilons: str | None,
    steps: int | None,
    as_json: bool,
) -> None:
    """Search, and print the best values, how sure they are, and the command that trains with them.

    `zoray tune --help` describes the arguments. With `as_json`, all but the JSON is printed on standard error.

    Raises:
        ZorayError: the configuration is wrong, a run fails, or no trial is better than the base model.
    """
    rates, sizes = _numbers(learning_rates, "--learning-rates"), _numbers(epsilons, "--epsilons")
    config, start = _load(path, overrides)
    if not (rates or start) and not config.minimizes_loss:
        what = "Only for a loss can a first learning rate be guessed."
        raise ConfigError(what, where="--learning-rates", advice="give some to try, as in 1e-4,1e-3,1e-2")
    if sizes and "epsilon" in config.unused_keys:
        raise ConfigError(f"Estimator {config.estimator} has no epsilon.", where="--epsilons", advice="leave it out")
    check_machine(config)
    check_inputs(config)
    config = pin_revision(config)
    console = Console(highlight=False, soft_wrap=True, stderr=as_json)
    folder = Path(config.output_dir).expanduser().absolute() / f"{config.run_name or Path(path).stem}-tune"
    with ReplicaPool(embedded=connect()) as pool:
        search = Search(config, folder, pool, console)
        rates = rates or [float(f"{factor * (start or search.first_guess()):.0e}") for factor in _FACTORS]
        trials = [Trial(rate, size) for size in sizes or [config.epsilon] for rate in rates]
        results = halve(trials, steps or max(40, config.max_steps // 10), search.run)
    best, others = results[0], results[1:]
    gain, error = compare(best.losses, search.losses(best.trial, 0)) if best.losses else (0.0, 0.0)
    if not gain > 0:
        what = "No trial has a lower held-out loss than the base model."
        raise ZorayError(what, where=str(folder), advice="try more --steps, or other --learning-rates")
    found = {"learning_rate": best.trial.learning_rate, **({"epsilon": best.trial.epsilon} if sizes else {})}
    console.print(f"best: {search.words(best.trial)}, {gain:.4f} ± {error:.4f} below the base model's held-out loss")
    for other in others:
        if other.losses:
            behind, error = compare(best.losses, other.losses)
            sure = "surely better" if behind > 2 * error else "not surely better"
            console.print(f"  {sure} than {search.words(other.trial)}, by {behind:.4f} ± {error:.4f}")
    if best.trial.learning_rate in (min(rates), max(rates)) and len(rates) > 1:
        console.print("  it is at the edge of what was tried: look further with --learning-rates")
    best_keys = (f"{name}={value}" for name, value in found.items())
    console.print(f"  {shlex.join(['zoray', 'train', path, *overrides, *best_keys])}", markup=False)
    if as_json:
        rows = [{**result.trial._asdict(), "loss": result.loss} for result in results]
        print(json.dumps({"best": found, "gain": gain, "standard_error": error, "last_round": rows}))


class Search:
    """Runs the trials of a search in folders under `study`."""

    def __init__(self, config: RunConfig, study: Path, pool: ReplicaPool, console: Console) -> None:
        self._config, self._study, self._pool, self._console = config, study, pool, console

    def run(self, trials: Sequence[Trial], steps: int) -> list[Result]:
        """Train trials up to a step; returns the losses of their evaluations there."""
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
        """The values of a trial that the configuration does not have already."""
        epsilon = "" if trial.epsilon == self._config.epsilon else f", epsilon {trial.epsilon:g}"
        return f"learning_rate {trial.learning_rate:g}{epsilon}"

    def losses(self, trial: Trial, step: int) -> Losses:
        """The losses of a trial's evaluation at a step."""
        rows = RunFolder(self._study / _name(trial)).rows("evaluations")
        return next((tuple(row["part_losses"]) for row in rows if row["step"] == step), ())

    def first_guess(self) -> float:
        """The learning rate with which the steps are as long as those of method `curvature`, which needs no tuning."""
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
        config = RunConfig.model_validate({**self._config.model_dump(), **fixed, **schedule, **keys})
        folder = RunFolder(self._study / name)
        resume = (folder.ledger / "commits.bin").exists()
        if resume:
            before = folder.config()
            if (differences := changed(before, config)) or before.files != config.files:
                what = differences[0][0] if differences else "The model or the data"
                raise RunError(
                    f"{what} was another one when this search began.",
                    where=str(self._study),
                    advice="delete that folder, or give another run_name",
                )
            if folder.read_state().get("state") == "numerics" or any(
                r["step"] == steps for r in folder.rows("evaluations")
            ):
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
                lambda p: status.update(f"{name}: {p.activity}, step {p.step}/{steps}"),
                resume,
            )
        if ended.state not in ("done", "numerics"):
            advice = "the same command continues the search"
            raise RunError(ended.text or ended.state, where=str(folder.path), advice=advice)
        return folder


def _load(path: str, overrides: Sequence[str]) -> tuple[RunConfig, float | None]:
    """The configuration, and the learning rate to search around if there is one."""
    # Some methods have no default, and the search needs none. The user's overrides come later, and win.
    in_file = read_document(Path(path)).data.get("learning_rate") is not None
    try:
        config = load(path, overrides)
    except ConfigError:
        if in_file:
            raise
        config = load(path, ["learning_rate=0", *overrides])
    if config.task.eval is None:
        raise ConfigError(
            "Trials are compared by their held-out loss.", where="task.eval", advice="Name held-out data."
        )
    return config, config.rate_at(0) or None


def _numbers(text: str | None, option: str) -> list[float]:
    try:
        numbers = [float(word) for word in text.split(",")] if text else []
    except ValueError:
        numbers = [0.0]
    if not all(0 < number < math.inf for number in numbers):
        raise ConfigError(
            f"{text!r} is not a list of positive numbers.", where=option, advice="Write it as in 0.01,0.1."
        )
    return numbers


def _name(trial: Trial) -> str:
    return f"lr{trial.learning_rate:g}-eps{trial.epsilon:g}"


Losses = tuple[float, ...]
"""Held-out loss of each batch of an evaluation; empty if the trial diverged."""


class Trial(NamedTuple):
    """The values that are tried."""

    learning_rate: float
    epsilon: float


class Result(NamedTuple):
    """What came of a trial after some steps."""

    trial: Trial
    losses: Losses

    @property
    def loss(self) -> float:
        """Mean held-out loss; infinite if the trial diverged."""
        return fmean(self.losses) if self.losses and all(map(math.isfinite, self.losses)) else math.inf


def halve(trials: Sequence[Trial], steps: int, run: Callable[[Sequence[Trial], int], Sequence[Result]]) -> list[Result]:
    """Run all trials for a few steps, the better half for twice as many, and so on, until two have run for `steps`.

    Args:
        run: trains trials up to a step and evaluates them.

    Returns:
        The results of the last round, the best first.
    """
    rounds = max(1, math.ceil(math.log2(len(trials))))
    results: list[Result] = []
    for left in reversed(range(rounds)):
        results = sorted(run(trials, max(1, steps >> left)), key=lambda result: result.loss)
        trials = [result.trial for result in results[: math.ceil(len(results) / 2)]]
    return results


def compare(one: Losses, other: Losses) -> tuple[float, float]:
    """Mean of `other - one`, and its standard error.

    Both are losses on the same batches, so what makes a batch hard drops out of the difference.
    """
    differences = [b - a for a, b in zip(one, other, strict=True)]
    mean, count = fmean(differences), len(differences)
    return mean, stdev(differences) / math.sqrt(count) if count > 1 and math.isfinite(mean) else math.nan
