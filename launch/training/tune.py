"""`zoray tune`: finds the learning rate of a run by successive halving over short runs on its own model and data.

Each trial is an ordinary run in a folder of its own, with the same directions, batches and held-out examples. An
interrupted search continues from these folders.
"""

from __future__ import annotations

import json
import math
import os
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any, NamedTuple, NoReturn

from rich.console import Console

from actors.cluster.pool import ReplicaPool
from actors.coordinator.supervision.in_process import run_here
from launch.jobs.in_job import lasting
from launch.policy import policy_of
from launch.results.parent import take_parent
from launch.runtime.cluster import connect
from launch.runtime.gpus import RunFileHere
from launch.runtime.preflight import check_inputs, check_machine
from launch.runtime.threads import with_shared_cores
from zoray.errors import ConfigError, RunError, ZorayError
from zoray.ledger.log import Ledger
from zoray.model.weights.source import pin_revision
from zoray.plurals import in_steps
from zoray.run.folder import RunFolder
from zoray.run.own_files import remove_run, remove_snapshot
from zoray.run_file.load import OfMachines, RunFile
from zoray.run_file.recipe_choice import describe_method, method_keys
from zoray.run_file.yaml12 import read_document
from zoray.schema import RunConfig
from zoray.schema.fixed import changed
from zoray.system import presence, strict_json
from zoray.system.deleting import Proof
from zoray.system.files import local_or

_FACTORS = (0.03, 0.1, 0.3, 1.0, 3.0, 10.0)
"""Learning rates to try, as multiples of the first guess."""

Losses = tuple[float, ...]
"""Held-out loss of each batch of an evaluation; empty if the trial diverged."""

_NOT_IN_TRIALS = {"warmup_steps", "warmup_ratio", "num_train_epochs", "load_best_model_at_end", "compact"}

_GUESS_STEPS = 20
"""Steps of the run that finds a first guess."""


def tune(
    path: str,
    overrides: Sequence[str],
    learning_rates: str | None,
    epsilons: str | None,
    steps: int | None,
    as_json: bool,
    train_command: Sequence[str] = (),
) -> None:
    """Search, and print the best values, their method and standard errors, and the command that trains with them.

    `zoray tune --help` describes the arguments. With `as_json`, all but the JSON is printed on standard error.

    Args:
        train_command: The words to advise in place of `zoray train PATH OVERRIDES`.
    """
    rates = _numbers(learning_rates, "--learning-rates")
    epsilon_values = _numbers(epsilons, "--epsilons")
    config, configured_rate = _load(path, overrides)
    if not (rates or configured_rate) and not config.minimizes_loss:
        what = "Only for a loss can a first learning rate be guessed."
        raise ConfigError(what, where="--learning-rates", advice="give some to try, as in 1e-4,1e-3,1e-2")
    if epsilon_values and "epsilon" in config.unused_keys:
        raise ConfigError(f"Estimator {config.estimator} has no epsilon.", where="--epsilons", advice="leave it out")
    check_machine(config)
    check_inputs(config)
    config = pin_revision(config)
    console = Console(highlight=False, soft_wrap=True, stderr=as_json)
    output_dir = lasting(local_or(config.output_dir, "runs"))  # trials are short, and stay here
    folder = Path(output_dir).expanduser().absolute() / f"{config.run_name or Path(path).stem}-tune"
    with ReplicaPool(embedded=connect(config)) as pool:
        search = Search(config, folder, pool, console)
        config = search.settle_dtype()
        if not rates:
            guess = configured_rate or search.first_guess()
            rates = [float(f"{factor * guess:.0e}") for factor in _FACTORS]  # rounded to one digit
        trials = [Trial(rate, epsilon) for epsilon in epsilon_values or [config.epsilon] for rate in rates]
        results = halve(trials, steps or max(40, config.max_steps // 10), search.run)
    best, *others = results
    gain, error = compare(best.losses, search.losses(best.trial, 0)) if best.losses else (0.0, 0.0)
    if not gain > 0:
        what = "No trial has a lower held-out loss than the base model."
        raise ZorayError(what, where=str(folder), advice="try more --steps, or other --learning-rates")
    best_values = {"learning_rate": best.trial.learning_rate}
    if epsilon_values:
        best_values["epsilon"] = best.trial.epsilon
    console.print(f"best: {search.words(best.trial)}, {_with_error(gain, error)} below the base model's held-out loss")
    console.print(f"  that rate is for {describe_method(config)}", markup=False)
    for other in others:
        if other.losses:
            lead, lead_error = compare(best.losses, other.losses)
            sure = "surely better" if lead > 2 * lead_error else "not surely better"
            console.print(f"  {sure} than {search.words(other.trial)}, by {_with_error(lead, lead_error)}")
    if best.trial.learning_rate in (min(rates), max(rates)) and len(rates) > 1:
        console.print("  it is at the edge of what was tried: look further with --learning-rates")
    best_keys = (f"{name}={json.dumps(value)}" for name, value in best_values.items())
    command = train_command or ["zoray", "train", path, *overrides]
    console.print(f"  {shlex.join([*command, *best_keys])}", markup=False)
    if as_json:
        rows = [{**result.trial._asdict(), "loss": result.loss} for result in results]
        with_method = best_values | method_keys(config)  # a rate has its meaning only with the method
        print(strict_json.dumps({"best": with_method, "gain": gain, "standard_error": error, "last_round": rows}))


def _with_error(mean: float, error: float) -> str:
    """Format a mean with its standard error. A single held-out batch gives none."""
    return f"{mean:.4f} ± {error:.4f}" if math.isfinite(error) else f"{mean:.4f}"


def config_to_tune(path: str, overrides: Sequence[str], of_cluster: OfMachines | None = None) -> RunConfig:
    """Read a run file, with a learning rate of 0 if it lacks one, and refuse what cannot be tuned.

    Args:
        of_cluster: `RunFile`'s `of_machines`, if the search is sent to a job server.
    """
    take = _refuse_parent if of_cluster or os.environ.get("RAY_ADDRESS") else take_parent
    read = partial(RunFile, of_machines=of_cluster) if of_cluster else RunFileHere
    # Some methods have no default, and the search needs none. The user's overrides come later, and win.
    in_file = read_document(Path(path)).data.get("learning_rate") is not None
    try:
        config = read(path, overrides, take_parent=take).complete()
    except ConfigError:
        if in_file:
            raise
        config = read(path, ["learning_rate=0", *overrides], take_parent=take).complete()
    policy_of(config).check_tuning()
    return config


def _refuse_parent(keys: Mapping[str, Any]) -> NoReturn:
    what = "On a cluster, trials cannot begin from another run."
    advice = f"`zoray export {keys['from_run']} --adapter --to DIR`, and tune with from_run=null model=DIR."
    raise ConfigError(what, where="from_run", advice=advice)


def _load(path: str, overrides: Sequence[str]) -> tuple[RunConfig, float | None]:
    """Return the trials' configuration, and the rate to search around or None."""
    config, _ = with_shared_cores(config_to_tune(path, overrides))
    # `learning_rate` is that of the first batch, and trials must be comparable whatever the machines.
    return config.with_fixed_batch(), config.peak_rate or None


def _numbers(text: str | None, option: str) -> list[float]:
    try:
        numbers = [float(word) for word in text.split(",")] if text else []
    except ValueError:
        numbers = [0.0]
    if not all(0 < number < math.inf for number in numbers):
        what = f"{text!r} is not a list of positive numbers."
        raise ConfigError(what, where=option, advice="Write it as in 0.01,0.1.")
    return numbers


class Trial(NamedTuple):
    """The hyperparameters of one trial."""

    learning_rate: float
    epsilon: float


class Result(NamedTuple):
    """A trial's held-out losses after some steps."""

    trial: Trial
    losses: Losses

    @property
    def loss(self) -> float:
        """Return the mean held-out loss, or infinity if the trial diverged."""
        return fmean(self.losses) if self.losses and all(map(math.isfinite, self.losses)) else math.inf


def halve(trials: Sequence[Trial], steps: int, run: Callable[[Sequence[Trial], int], Sequence[Result]]) -> list[Result]:
    """Run all trials for a few steps, the better half for twice as many, and so on, until two have run for `steps`.

    Args:
        run: Function that trains trials up to a step, and evaluates them.

    Returns:
        The results of the last round, the best first.
    """
    rounds = max(1, math.ceil(math.log2(len(trials))))
    results: list[Result] = []
    for left in reversed(range(rounds)):
        results = sorted(run(trials, max(1, steps // 2**left)), key=lambda result: result.loss)
        trials = [result.trial for result in results[: math.ceil(len(results) / 2)]]
    return results


def compare(one: Losses, other: Losses) -> tuple[float, float]:
    """Return the mean of `other - one`, and its standard error.

    Both are losses on the same batches, so what makes a batch hard drops out of the difference.
    """
    differences = [b - a for a, b in zip(one, other, strict=True)]
    mean = fmean(differences)
    count = len(differences)
    return mean, stdev(differences) / math.sqrt(count) if count > 1 and math.isfinite(mean) else math.nan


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
        which = "1 trial" if len(trials) == 1 else f"each of {len(trials)} trials"
        self._console.print(f"{in_steps(steps)} of {which}")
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
        if _has_diverged(folder):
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
        # The trials of all searches have the same names, and would meet in a snapshot_dir.
        fixed = {"output_dir": str(self._study), "snapshot_dir": None, "run_name": name, "report_to": "none"}
        schedule = {"max_steps": steps, "lr_scheduler_type": "constant", "eval_steps": steps, "save_steps": None}
        config = RunConfig.model_validate(
            {**self._config.model_dump(exclude=_NOT_IN_TRIALS), **fixed, **schedule, **keys}
        )
        folder = RunFolder(self._study / name)
        resume = presence.exists(folder.ledger / "commits.bin")
        if resume:
            folder.store.require_proof()
            self._require_same_run(folder.config(), config)
            if _has_diverged(folder) or any(row["step"] == steps for row in folder.rows("evaluations")):
                return folder
            if any(row["step"] >= steps for row in folder.rows("steps")):
                resume = False  # an earlier search took it further, and did not evaluate it here
            else:
                folder.write_config(config)
        if not resume:
            remove_run(folder)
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
        with suppress(OSError):  # every run ends with a snapshot, which may be a whole model, and there are many trials
            remove_snapshot(f"{folder.snapshots_of(config)}/step-{steps}", Proof.of_job(folder.address))
        return folder

    def _require_same_run(self, before: RunConfig, config: RunConfig) -> None:
        differences = changed(before, config.with_dtype(before.dtype))
        if differences or before.files != config.files:
            what = differences[0][0] if differences else "The model or the data"
            advice = "delete that folder, or give another run_name"
            raise RunError(f"{what} was another one when this search began.", where=str(self._study), advice=advice)


def _has_diverged(folder: RunFolder) -> bool:
    """Return whether a trial has failed before its evaluation. One that is only worse than it began may recover."""
    state = folder.read_state()
    last = folder.last("evaluations") or {}
    is_evaluated = last.get("step") == state.get("step") and math.isfinite(last.get("loss", math.nan))
    return state.get("state") == "numerics" and not (is_evaluated and last["step"])


def _name(trial: Trial) -> str:
    return f"lr{trial.learning_rate:g}-eps{trial.epsilon:g}"
