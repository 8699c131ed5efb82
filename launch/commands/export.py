"""The command `zoray export`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Places,
    Run,
    Runs,
    Step,
)


def export(
    run: Run,
    to: Annotated[str, typer.Option(help="Folder to make; also s3://bucket/name, gs://bucket/name.")],
    step: Step = None,
    adapter: Annotated[bool, typer.Option("--adapter", help="Write the LoRA adapter alone, not merged.")] = False,
    output_dir: Runs = "runs",
    overrides: Places = None,
) -> None:
    """Write a run's model as a Hugging Face folder for `from_pretrained`."""
    import launch.results.export

    launch.results.export.export(run, to, step, adapter, output_dir, overrides or [])
