"""`zoray job`: what the commands with `--address` run on the cluster's head. It is not for users."""

from __future__ import annotations

import typer

app = typer.Typer()


@app.command()
def offer(link: str, arguments: list[str], result: str | None = None) -> None:
    """Run a command on a run, and offer its output and its result through the dashboard."""
    from launch._internal.jobs import replies

    verb, run, *_ = arguments
    if verb in ("eval", "answers"):
        from launch._internal.policy import policy_of
        from zoray._core.run.folder import RunFolder

        policy_of(RunFolder.find(run).config()).check_distant_evaluation()
    replies.offer(link, arguments, result)
