"""The command `zoray init`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def init(
    example: Annotated[str, typer.Argument(help="chat, classification or reward.")] = "chat",
    to: Annotated[Path, typer.Option(help="Folder to write into.")] = Path(),
) -> None:
    """Write an example to start from: a run file with its data. No file is overwritten."""
    import launch.preparing.init

    launch.preparing.init.init(example, to)
