"""The command `zoray`: gathers the commands of `launch.commands`, and turns errors into exit statuses."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable
from typing import Annotated

import typer
from rich.console import Console

from launch.commands import job
from launch.commands.cluster import logs, render, submit, upload
from launch.commands.prepare import doctor, init, keygen, plan, preview, tune
from launch.commands.results import (
    answers,
    compact,
    copy,
    delete,
    evaluate,
    export,
    migrate,
    predict,
    serve,
    verify,
)
from launch.commands.train import join, resume, scale, stop, train
from launch.commands.watch import ledger, listing, monitor, plot, status, watch
from launch.kubernetes import pod_commands
from launch.terminal.console import print_warnings_once
from zoray.errors import ZorayError
from zoray.system.release import __version__

_PANELS: dict[str, list[Callable[..., None]]] = {
    "Prepare a run": [init, preview, plan, doctor, tune, keygen],
    "Train": [train, join, resume, scale, stop],
    "Watch": [listing, status, watch, ledger, plot, monitor],
    "Use the result": [evaluate, answers, predict, export, serve, verify, compact, copy, delete, migrate],
    "Run on a cluster": [submit, logs, render, upload],
}
"""The commands, as `zoray --help` groups them."""


_RENAMED = {"listing": "list", "evaluate": "eval"}
"""Command names that are Python builtins, by the name of their function."""

_OVERRIDES_LIKE_OPTIONS = (preview, plan, doctor, tune, train, join)
"""Commands that read `--max_steps=50` as an override, so that its error can say how to write one."""

app = typer.Typer(
    name="zoray",
    help="Fine-tune language models by exchanging seeds and scalars, on Ray clusters whose machines come and go.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)


def main() -> None:
    """Run the command. A ZorayError is printed without a traceback, and decides the exit status."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # as stderr has it: a locale may lack any character
    print_warnings_once()
    try:
        app()
    except ZorayError as error:
        if os.environ.get("ZORAY_DEBUG"):
            raise
        Console(stderr=True, highlight=False, soft_wrap=True).print(f"error: {error}", style="red", markup=False)
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)


def _version(asked: bool) -> None:
    if asked:
        typer.echo(f"zoray {__version__}")
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[bool, typer.Option("--version", callback=_version, is_eager=True, help="Print it.")] = False,
    debug: Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")] = False,
) -> None:
    if debug:
        os.environ["ZORAY_DEBUG"] = "1"


def _add_commands() -> None:
    for panel, commands in _PANELS.items():
        for command in commands:
            settings = {"ignore_unknown_options": command in _OVERRIDES_LIKE_OPTIONS}
            app.command(_RENAMED.get(command.__name__), rich_help_panel=panel, context_settings=settings)(command)
    app.add_typer(pod_commands.app, name="pod", hidden=True)
    app.add_typer(job.app, name="job", hidden=True)


_add_commands()

if __name__ == "__main__":
    main()
