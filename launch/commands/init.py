"""The command `zoray init`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def init(
    example: Annotated[str, typer.Argument(help="chat, classification or reward.")] = "chat",
    to: Annotated[Path, typer.Option(help="Folder to write into.")] = Path(),
    source: Annotated[
        Path | None,
        typer.Option("--from", help="A run file of TRL, Axolotl or LLaMA-Factory to convert, in place of an example."),
    ] = None,
) -> None:
    """Write an example run file with its data, or convert another trainer's. No file is overwritten."""
    import launch.preparing.init

    launch.preparing.init.init(example, to, source)
