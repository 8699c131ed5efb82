"""The search of `zoray tune`, on trials whose losses are known."""

from __future__ import annotations

import math
import subprocess
from collections.abc import Sequence
from pathlib import Path
from random import Random

import pytest

from launch.training.tune import Losses, Result, Trial, _load, compare, halve
from tests.support.commands import ZORAY
from tests.support.paths import MODEL


def losses(trial: Trial, steps: int) -> Losses:
    """Of 25 batches, some much harder than others: 0.1 is the best rate, and 10 diverges."""
    if trial.learning_rate >= 10:
        return ()
    noise = Random(f"{trial} {steps}")
    gain = steps * 0.01 / (1 + abs(math.log10(trial.learning_rate / 0.1)))
    return tuple(batch - gain + noise.gauss(0, 0.001) for batch in range(25))


def test_the_better_half_goes_on_for_twice_as_long() -> None:
    rounds = []

    def run(trials: Sequence[Trial], steps: int) -> list[Result]:
        rounds.append((steps, len(trials)))
        return [Result(trial, losses(trial, steps)) for trial in trials]

    rates = (0.001, 0.01, 0.03, 0.1, 1.0, 10.0)
    results = halve([Trial(rate, 1e-3) for rate in rates], 40, run)
    assert rounds == [(10, 6), (20, 3), (40, 2)]
    assert [result.trial.learning_rate for result in results] == [0.1, 0.03]
    assert halve([Trial(10.0, 1e-3)], 40, run)[0].loss == math.inf and rounds[-1] == (40, 1)


@pytest.mark.parametrize(
    ("keys", "rate"),
    [(["find_rate=true"], 0.014), (["trainable=core"], 1e-2), (["learning_rate=2"], 2), (["method=mezo"], None)],
)
def test_the_search_begins_at_the_rate_that_the_run_would_use(keys: list[str], rate: float, tmp_path: Path) -> None:
    (tmp_path / "run.yaml").write_text("{model: m, max_steps: 1, task: {kind: causal_lm, train: t, eval: e}}")
    assert _load(str(tmp_path / "run.yaml"), keys)[1] == rate


@pytest.mark.slow
@pytest.mark.parametrize("rates", [[], ["--learning-rates=0.1"]])
def test_the_default_rate_is_named_only_if_the_search_begins_there(rates, tmp_path):
    (tmp_path / "a.jsonl").write_text('{"text": "a film"}\n')
    (tmp_path / "run.yaml").write_text(
        "{optimizer: adamw, task: {train: a.jsonl, eval: a.jsonl, score_trained_rows: true}}"
    )
    command = [*ZORAY, "tune", "run.yaml", f"model={MODEL}", "--epsilons=1", *rates]  # refused before Ray starts
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stderr
    assert "--epsilons" in printed and printed.count("learning_rate") == (0 if rates else 1)


def test_differences_are_taken_batch_by_batch() -> None:
    best, other = losses(Trial(0.1, 1e-3), 40), losses(Trial(0.03, 1e-3), 40)
    difference, error = compare(best, other)
    assert difference == pytest.approx(0.4 - 0.4 / (1 + math.log10(10 / 3)), abs=0.002)
    assert 0 < error < 0.001
