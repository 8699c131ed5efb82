"""`zoray job`: what the commands with `--address` run on the cluster's head. It is not for users."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from launch.commands.options import ON_WORKERS, Json
from zoray.errors import ZorayError
from zoray.upload_names import UPLOAD

app = typer.Typer()


@app.command()
def look(paths: Annotated[list[str] | None, typer.Argument()] = None) -> None:
    """Print the version, and which of the paths are here."""
    from launch.jobs.package import describe_paths

    print(json.dumps(describe_paths(paths or [])))


@app.command()
def gpus() -> None:
    """Print how many GPUs the autoscaler's workers may have."""
    from actors.cluster.node_types import most_gpus

    print(f"{most_gpus()} GPUs")


@app.command()
def train(name: str, keys: str) -> None:
    """Start the run that `zoray submit` has sent as JSON."""
    from launch.commands.train import train as train_file

    with _run_file(name, keys) as path:
        train_file(path)


@app.command()
def tune(
    name: str,
    keys: str,
    train_command: list[str],
    learning_rates: str | None = None,
    epsilons: str | None = None,
    steps: int | None = None,
    as_json: Json = False,
) -> None:
    """Tune the run that `zoray tune` has sent as JSON."""
    from launch.training.tune import tune as tune_file

    with _run_file(name, keys) as path:
        tune_file(path, [], learning_rates, epsilons, steps, as_json, train_command)


@contextmanager
def _run_file(name: str, keys: str) -> Iterator[str]:
    """Yield the path of a temporary run file with these keys."""
    from launch.jobs.in_job import with_unpacked_paths

    with tempfile.TemporaryDirectory() as folder:
        run_file = Path(folder, f"{name}.yaml")
        run_file.write_text(json.dumps(with_unpacked_paths(json.loads(keys)), ensure_ascii=False), encoding="utf-8")
        try:
            yield str(run_file)
        except ZorayError as error:
            from huggingface_hub import get_token

            if "HF_TOKEN" in (error.advice or "") and not get_token():
                error.advice = f"The head has no HF_TOKEN: `--env HF_TOKEN` sends yours. {error.advice}"
            raise


@app.command()
def code(run: str) -> None:
    """Print the modules that a run would import, with their digests."""
    from launch.jobs.in_job import find_run
    from launch.jobs.run_code import code_of

    print(json.dumps({"code": code_of(find_run(run, "runs"))}))


@app.command()
def resume(
    run: str,
    code: Annotated[str, typer.Option()],
    overrides: Annotated[list[str] | None, typer.Argument()] = None,
    break_lock: bool = False,
    repair: bool = False,
) -> None:
    """Resume a run with the code at a path of the job's package, or at a relative path of its working directory."""
    from launch.commands.train import resume as resume_run
    from launch.jobs.in_job import lasting, with_unpacked_paths
    from launch.jobs.run_code import CODE_KEY

    folder = os.path.abspath(with_unpacked_paths({"code": code})["code"])
    if not os.path.isabs(code):
        os.chdir(lasting("."))  # so that the model and the data stay the run's own copies
    override = f"{CODE_KEY}={json.dumps(folder, ensure_ascii=False)}"
    resume_run(run, [*(overrides or ()), override], break_lock=break_lock, repair=repair)


@app.command()
def delete(run: str, yes: bool = False, missing_ok: bool = False) -> None:
    """Say what deleting a run removes, or with --yes remove it."""
    from launch.results.delete_on_cluster import delete_on_head

    delete_on_head(run, yes, missing_ok)


@app.command()
def offer(link: str, arguments: list[str], result: str | None = None) -> None:
    """Run a command on a run, and offer its output and its result through the dashboard."""
    from launch.jobs import offering

    verb, run, *_ = arguments
    if verb in ("eval", "answers") or (verb == "predict" and not arguments[2].startswith(f"/{UPLOAD}/")):
        from launch.policy import policy_of
        from zoray.run.folder import RunFolder

        policy_of(RunFolder.find(run).config()).check_distant_evaluation()
    os.environ[ON_WORKERS] = "1"
    offering.offer(link, arguments, result)
