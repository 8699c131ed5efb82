"""The commands that use a run's result."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from launch.commands.options import (
    DEFAULT_IMAGE,
    ON_WORKERS,
    Address,
    Claim,
    Env,
    Image,
    Json,
    Kubernetes,
    Namespace,
    Places,
    PullSecret,
    Run,
    Runs,
    RunsToChange,
    ServiceAccount,
    Step,
    Trust,
    as_words,
    read_on_cluster,
    refuse_without_address,
    refuse_without_kubernetes,
    require_one_run,
)

if TYPE_CHECKING:
    from launch.results.predictor import Load

Yes = Annotated[bool, typer.Option("--yes", help="Do not ask.")]
CheckBase = Annotated[bool, typer.Option("--check-base", help="Load and check the base weights, also for an adapter.")]


def evaluate(
    run: Run,
    step: Step = None,
    as_json: Json = False,
    output_dir: Runs = "runs",
    overrides: Places = None,
    address: Address = None,
    env: Env = None,
) -> None:
    """Evaluate a run's weights on all of its held-out data. With --address, the cluster's workers do it.

    With task.metrics=[module:function], it scores the model's answers, and those of the model before training.
    """
    words = as_words(overrides, step=step, json=as_json)
    if read_on_cluster(address, output_dir, "eval", [run], words, env=env):
        return
    from launch.results import evaluate
    from launch.results.uploaded_metrics import with_uploads

    evaluate.evaluate(run, step, as_json, output_dir, with_uploads(overrides or []), _load())


def answers(
    run: Run,
    count: Annotated[int, typer.Option("--count", "-n", help="How many to show.")] = 3,
    output_dir: Runs = "runs",
    overrides: Places = None,
    address: Address = None,
    env: Env = None,
) -> None:
    """Show the model's answers to held-out rows before and after training, the wrong ones first."""
    words = as_words(overrides, count=count)
    if read_on_cluster(address, output_dir, "answers", [run], words, env=env):
        return
    from launch.results import evaluate
    from launch.results.uploaded_metrics import with_uploads

    evaluate.show_answers(run, count, output_dir, with_uploads(overrides or []), _load())


def predict(
    run: Run,
    file: Annotated[str, typer.Argument(help="Rows in any format that training reads, with or without labels.")],
    to: Annotated[str, typer.Option(help="File to make: .csv, .jsonl or .parquet; also in a bucket.")],
    column: Annotated[
        list[str] | None, typer.Option(help="Column with the model's input. For each of several inputs: INPUT=NAME.")
    ] = None,
    max_new_tokens: Annotated[
        int | None, typer.Option(min=1, help="Most tokens of a completion; by default it runs to its stop token.")
    ] = None,
    step: Step = None,
    output_dir: Runs = "runs",
    overrides: Places = None,
    address: Address = None,
    env: Env = None,
) -> None:
    """Write the rows of a file with the model's prediction and its probability, or with its completion.

    With --address, a file of this machine is uploaded, the cluster's workers compute, and the result comes back.
    """
    from launch.stored.result_files import require_new_table

    require_new_table(os.path.expanduser(to))
    words = [
        *as_words(overrides, step=step, max_new_tokens=max_new_tokens),
        *(f"--column={name}" for name in column or ()),
    ]
    if read_on_cluster(address, output_dir, "predict", [run], words, ("--to", to), env, file):
        return
    from launch.jobs.in_job import with_unpacked_paths
    from launch.results import predict

    file = with_unpacked_paths({"file": file})["file"]
    predict.predict(
        run,
        file,
        to,
        step,
        output_dir,
        overrides or [],
        column=column or (),
        max_new_tokens=max_new_tokens,
        load=_load(),
    )


def _load() -> Load:
    """Return what loads a run's model: in this process, or on the workers if this is the job of an --address."""
    if os.environ.get(ON_WORKERS):
        from launch.results.workers import on_workers

        return on_workers()
    from launch.results.predictor import Predictor

    return Predictor


def export(
    run: Run,
    to: Annotated[str, typer.Option(help="Folder to make; also s3://bucket/name, gs://bucket/name.")],
    step: Step = None,
    adapter: Annotated[bool, typer.Option("--adapter", help="Write the LoRA adapter alone, not merged.")] = False,
    output_dir: Runs = "runs",
    overrides: Places = None,
    trust: Trust = False,
    check_base: CheckBase = False,
    address: Address = None,
    env: Env = None,
    kubernetes: Kubernetes = False,
    memory: Annotated[str | None, typer.Option(help="Memory of the pod, as 16Gi; by default it requests 2Gi.")] = None,
    image: Image = DEFAULT_IMAGE,
    namespace: Namespace = "zoray",
    storage_claim: Claim = "zoray",
    service_account: ServiceAccount = None,
    image_pull_secret: PullSecret = None,
) -> None:
    """Write a run's model as a Hugging Face folder for `from_pretrained`.

    With --address or --kubernetes, the model is exported on the cluster, and the folder is copied to this machine.
    """
    words = as_words(overrides, step=step, adapter=adapter, trust=trust, check_base=check_base)
    if kubernetes:
        from launch.kubernetes import transfer
        from launch.kubernetes.templates import PodOptions

        refuse_without_address({"--env": env})
        options = PodOptions(image, namespace, storage_claim, memory, service_account, image_pull_secret)
        transfer.require_volume(run, output_dir, to)
        transfer.download(run, Path(to), [f"--output-dir={output_dir}", *words], transfer.ExportPod(options))
        return
    refuse_without_kubernetes(
        namespace, storage_claim, memory=memory, service_account=service_account, image_pull_secret=image_pull_secret
    )
    if read_on_cluster(address, output_dir, "export", [run], words, ("--to", to), env=env):
        return
    from launch.results import export

    export.export(run, to, step, adapter, output_dir, overrides or [], trust, check_base)


def serve(
    run: Run,
    host: Annotated[str, typer.Option(help="Address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(help="Port to listen on; 0: any free one.")] = 8000,
    output_dir: Runs = "runs",
    overrides: Places = None,
) -> None:
    """Serve a run through OpenAI's API: its best step, or its newest while it trains. Ctrl-C ends only the server."""
    from launch.serving import serve

    serve.serve(run, host, port, output_dir, overrides or [])


def verify(
    run: Run,
    output_dir: Runs = "runs",
    overrides: Places = None,
    trust: Trust = False,
    check_base: CheckBase = False,
    address: Address = None,
    env: Env = None,
) -> None:
    """Check the ledger's hashes, then replay it from the base model to every recorded digest."""
    words = as_words(overrides, trust=trust, check_base=check_base)
    if read_on_cluster(address, output_dir, "verify", [run], words, env=env):
        return
    from launch.results import verify

    verify.verify(run, output_dir, overrides or [], trust, check_base)


def compact(
    run: Run,
    before: Annotated[int | None, typer.Option(help="Step of a kept snapshot; by default the last one.")] = None,
    yes: Yes = False,
    output_dir: RunsToChange = "runs",
    overrides: Places = None,
    trust: Trust = False,
    address: Address = None,
    env: Env = None,
) -> None:
    """Free disk space: drop the commits before a snapshot. It first says which steps will be out of reach."""
    words = as_words(overrides, before=before, yes=yes, trust=trust)
    if address:
        require_one_run(run, output_dir, address)
    if read_on_cluster(address, output_dir, "compact", [run], words, env=env):
        return
    from launch.results import compact

    compact.compact(run, before, yes, output_dir, overrides or [], trust)


def copy(
    run: Run,
    to: Annotated[str, typer.Option(help="Path or address of the copy, with its name: s3://bucket/runs/NAME.")],
    output_dir: Runs = "runs",
    overrides: Places = None,
    address: Address = None,
    env: Env = None,
) -> None:
    """Copy a run from a folder to a bucket, or back; with --address, from a cluster's head to this machine."""
    words = as_words(overrides)
    if read_on_cluster(address, output_dir, "copy", [run], words, ("--to", to), env=env):
        return
    from launch.results.copy import copy as copy_run

    copy_run(run, to, output_dir, overrides or [])


def delete(
    run: Run, yes: Yes = False, output_dir: RunsToChange = "runs", address: Address = None, env: Env = None
) -> None:
    """Delete a run that has ended, with its snapshots and its copies of inputs. It first says what goes, and asks."""
    require_one_run(run, output_dir, address)
    if address:
        from launch.jobs import environment
        from launch.results import delete_on_cluster

        delete_on_cluster.delete(run, yes, output_dir, address, environment.given(env or ()))
        return
    refuse_without_address({"--env": env})
    from launch.results.delete import delete as delete_run

    delete_run(run, yes, output_dir)


def migrate(
    run: Run,
    overrides: Places = None,
    to: Annotated[str | None, typer.Option(help="Folder of the new run; by default RUN-migrated, beside it.")] = None,
    output_dir: Runs = "runs",
    address: Address = None,
    env: Env = None,
) -> None:
    """Convert a run in Zoray's first format into a new run. The original is not changed."""
    words = as_words(overrides, to=to)
    if read_on_cluster(address, output_dir, "migrate", [run], words, env=env):
        return
    from launch.results import migrate

    migrate.migrate(run, to, output_dir, overrides or [])
