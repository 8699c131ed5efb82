"""The command `zoray verify`."""

from __future__ import annotations

from launch.commands._options import (
    Places,
    Run,
    Runs,
)


def verify(run: Run, output_dir: Runs = "runs", overrides: Places = None) -> None:
    """Check the ledger's hashes, then replay it from the base model to every recorded digest."""
    import launch.results.verify

    launch.results.verify.verify(run, output_dir, overrides or [])
