"""The hidden commands `zoray pod ...`, which only pods run. Each imports its implementation when it runs."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

app = typer.Typer(
    help="What the pods of `zoray render --plain`, `upload` and `--kubernetes` run.", no_args_is_help=True
)

RayOptions = Annotated[list[str], typer.Option("--ray", help="An option of `ray start`.")]


@app.command()
def head(
    name: str,
    command: list[str],
    config: Annotated[str, typer.Option()],
    ray: RayOptions,
    pods_per_replica: int = 1,
    secret: bool = False,
) -> None:
    """Start Ray's head, and run a command on it."""
    from launch.kubernetes.pods import run_head

    raise SystemExit(run_head(name, config, command, ray, pods_per_replica, secret))


@app.command()
def worker(name: str, ray: RayOptions, secret: bool = False) -> None:
    """Join each head of a run, until the run ends."""
    from launch.kubernetes.pods import run_worker

    run_worker(name, ray, secret)


@app.command()
def digests() -> None:
    """Read a JSON list of paths in the working directory, and print the SHA-256 of those that exist."""
    from launch.kubernetes import archive

    with _on_volume() as volume:
        names = json.load(sys.stdin)
        tempfile.TemporaryDirectory(dir=volume).cleanup()  # an unwritable volume fails before anything is sent
        print(json.dumps({name: archive.digest(volume / name) for name in names if (volume / name).is_file()}))


@app.command()
def receive() -> None:
    """Read a stream of files into the working directory."""
    from launch.kubernetes import archive

    try:
        with _on_volume() as volume:
            archive.receive(sys.stdin.buffer, volume)
    finally:
        # `kubectl exec` hangs if its command ends before it has read all input.
        while sys.stdin.buffer.read(1 << 20):
            pass


@app.command()
def export(arguments: list[str], shown_as: Annotated[str, typer.Option(help="The folder's name in messages.")]) -> None:
    """Run `zoray export`, and print the folder as a stream of files."""
    from launch.kubernetes import archive

    # On the volume: a model may be larger than a pod's own disk.
    with _on_volume() as volume, tempfile.TemporaryDirectory(prefix=".export-", dir=volume) as folder:
        command = ["zoray", "export", *arguments, f"--to={folder}"]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True)
        print(result.stdout.replace(folder, shown_as), end="", file=sys.stderr)
        if result.returncode:
            raise SystemExit(result.returncode if result.returncode > 0 else 128 - result.returncode)
        archive.send(archive.files_in(Path(folder), ""), sys.stdout.buffer)


@app.command()
def log(run: str, output_dir: str) -> None:
    """Print a run's log."""
    from launch.stored.summary import read_log

    sys.stdout.buffer.write(read_log(run, output_dir))


@contextmanager
def _on_volume() -> Iterator[Path]:
    """Yield the working directory, which is the volume. An OSError in the block becomes a StorageError."""
    try:
        yield Path.cwd()
    except OSError as error:
        from zoray.run.folder import storage_error

        raise storage_error(error, Path.cwd()) from error
