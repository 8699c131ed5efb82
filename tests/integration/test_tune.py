"""`zoray tune` on a real Ray: its trials are runs, and an interrupted search goes on with them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from launch.training.tune import Search, Trial, compare, halve
from tests.support.ray_runs import Inputs, Launch
from zoray.errors import RunError
from zoray.run.folder import RunFolder


@pytest.mark.release
def test_a_search(inputs: Inputs, pool: Any, launch: Launch, tmp_path: Path) -> None:
    config = inputs.config(method="mezo", learning_rate=0.0)
    quiet = Console(quiet=True)
    search = Search(config, tmp_path, pool, quiet)
    guess = search.first_guess()
    trials = [Trial(guess, 1e-3), Trial(1e6 * guess, 1e-3), Trial(1e-6 * guess, 1e-3)]
    results = halve(trials, 8, search.run)
    assert results[0].trial == trials[0] and compare(results[0].losses, search.losses(trials[0], 0))[0] > 0
    # The same search again finds everything in the trials' folders, and needs no replicas.
    assert halve(trials, 8, Search(config, tmp_path, None, quiet).run) == results  # type: ignore[arg-type]
    with pytest.raises(RunError, match="directions"):
        Search(inputs.config(method="mezo", learning_rate=0.0, directions=2), tmp_path, pool, quiet).run(trials, 8)
    # A trial is an ordinary run, which can go on.
    folder = next(RunFolder(path) for path in tmp_path.iterdir() if path.name.startswith(f"lr{guess:g}"))
    assert launch(folder.config(["max_steps=10"]), folder).finish.step == 10
    # Another search may compare it at an earlier step.
    assert search.run(trials[:1], 9)[0].losses
