"""The command `zoray eval`."""

from __future__ import annotations

from launch.commands._options import (
    Json,
    Places,
    Run,
    Runs,
    Step,
)


def evaluate(
    run: Run, step: Step = None, as_json: Json = False, output_dir: Runs = "runs", overrides: Places = None
) -> None:
    """Evaluate a run's weights on all of its held-out data, in this process."""
    import launch.results.evaluate

    launch.results.evaluate.evaluate(run, step, as_json, output_dir, overrides or [])
