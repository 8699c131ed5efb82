"""`zoray tune`: find the learning rate of a run by short runs on its own model and data."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

from actors.cluster.pool import ReplicaPool
from launch._policy import policy_of
from launch.runtime._preflight import check_inputs, check_machine
from launch.runtime.cluster import connect
from launch.training.halving import Result, Trial, compare, halve
from launch.training.trials import Search
from zoray._core.config.load import RunFile
from zoray._core.config.yaml12 import read_document
from zoray._core.files import local_or
from zoray._core.models.source import pin_revision
from zoray._core.schema import RunConfig
from zoray.errors import ConfigError, ZorayError

_FACTORS = (0.03, 0.1, 0.3, 1.0, 3.0, 10.0)
"""Learning rates to try, as multiples of the first guess."""


def tune(
    path: str,
    overrides: Sequence[str],
    learning_rates: str | None,
    epsilons: str | None,
    steps: int | None,
    as_json: bool,
) -> None:
    """Search, and print the best values, their standard errors, and the command that trains with them.

    `zoray tune --help` describes the arguments. With `as_json`, all but the JSON is printed on standard error.

    Raises:
        ZorayError: The configuration is wrong, a run fails, or no trial is better than the base model.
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
    output_dir = local_or(config.output_dir, "runs")  # trials are short, and stay here
    folder = Path(output_dir).expanduser().absolute() / f"{config.run_name or Path(path).stem}-tune"
    with ReplicaPool(embedded=connect()) as pool:
        search = Search(config, folder, pool, console)
        config = search.settle_dtype()
        if not rates:
            guess = configured_rate or search.first_guess()
            rates = [float(f"{factor * guess:.0e}") for factor in _FACTORS]  # rounded to one digit
        trials = [Trial(rate, epsilon) for epsilon in epsilon_values or [config.epsilon] for rate in rates]
        results = halve(trials, steps or max(40, config.max_steps // 10), search.run)
    best = results[0]
    others = results[1:]
    gain, error = compare(best.losses, search.losses(best.trial, 0)) if best.losses else (0.0, 0.0)
    if not gain > 0:
        what = "No trial has a lower held-out loss than the base model."
        raise ZorayError(what, where=str(folder), advice="try more --steps, or other --learning-rates")
    best_values = {"learning_rate": best.trial.learning_rate}
    if epsilon_values:
        best_values["epsilon"] = best.trial.epsilon
    console.print(f"best: {search.words(best.trial)}, {gain:.4f} ± {error:.4f} below the base model's held-out loss")
    for other in others:
        if other.losses:
            console.print(f"  {_lead(best, other, search)}")
    if best.trial.learning_rate in (min(rates), max(rates)) and len(rates) > 1:
        console.print("  it is at the edge of what was tried: look further with --learning-rates")
    best_keys = (f"{name}={value}" for name, value in best_values.items())
    console.print(f"  {shlex.join(['zoray', 'train', path, *overrides, *best_keys])}", markup=False)
    if as_json:
        rows = [{**result.trial._asdict(), "loss": result.loss} for result in results]
        print(json.dumps({"best": best_values, "gain": gain, "standard_error": error, "last_round": rows}))


def _lead(best: Result, other: Result, search: Search) -> str:
    """Describe by how much the best trial is ahead of another, and whether that may be chance."""
    lead, error = compare(best.losses, other.losses)
    sure = "surely better" if lead > 2 * error else "not surely better"
    return f"{sure} than {search.words(other.trial)}, by {lead:.4f} ± {error:.4f}"


def _load(path: str, overrides: Sequence[str]) -> tuple[RunConfig, float | None]:
    """Return the configuration, and the learning rate to search around if there is one."""
    # Some methods have no default, and the search needs none. The user's overrides come later, and win.
    in_file = read_document(Path(path)).data.get("learning_rate") is not None
    try:
        config = RunFile(path, overrides).complete()
    except ConfigError:
        if in_file:
            raise
        config = RunFile(path, ["learning_rate=0", *overrides]).complete()
    policy_of(config).check_tuning()
    return config, config.peak_rate or None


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
