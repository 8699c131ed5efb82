"""`zoray list`, `status`, `watch`, `scale` and `stop`: look at a run from another process, or change it."""

from __future__ import annotations

import math
import os
import shlex
from collections.abc import Iterator, Sequence

from rich.table import Table
from rich.text import Text

from actors.coordinator.supervision.kubernetes_job import how_to_continue, job_of
from actors.metrics.batch_report import batch_facts
from actors.metrics.machine_time import time_facts
from actors.metrics.status import Progress, RunStatus, position
from actors.metrics.waiting import waiting_advice
from launch.stored.code import Outline, outline, stored_keys
from launch.stored.summary import (
    as_listed,
    explaining_absence,
    follow,
    read_start_error,
    stored_overview,
    stored_status,
    to_json,
)
from launch.terminal.console import plain_console
from launch.terminal.display import Display
from launch.terminal.outcome import better_than_last, failure_of, outcome
from launch.terminal.view import show_starting, show_status
from launch.watching.client import RunClient
from launch.watching.comparison import differences, flat_keys
from zoray.errors import RunError
from zoray.ledger.evaluation import metrics_in
from zoray.ledger.floor import FOLDER
from zoray.ledger.store.salvage import open_salvaged
from zoray.plurals import counted
from zoray.run.folder import RunFolder
from zoray.run.retention import is_complete, snapshot_steps
from zoray.schema.sites import guest_sites


def listing(as_json: bool, output_dir: str) -> None:
    """Show all runs of a folder."""
    runs = [(folder, stored_status(folder)) for folder in RunFolder.all(output_dir)]
    if as_json:
        print(to_json([as_listed(folder, status) for folder, status in runs]))
        return
    if not runs:
        plain_console().print(f"no runs in {output_dir}: start one with `zoray train CONFIG`")
        return
    table = Table("run", "state", "step", "loss", "held-out", "date", "model", "", box=None, pad_edge=False)
    for column in table.columns:
        column.overflow = "fold"
    for folder, status in runs:
        progress = status.progress
        where = position(progress.step, progress.done, progress.max_steps)
        loss = "-" if progress.loss is None else progress.metric.text(progress.loss).removeprefix("loss ")
        reason = "" if status.state in ("done", "stopped") else status.text
        about = stored_overview(folder, status)
        model = os.path.basename((about["model"] or "").rstrip("/"))  # a whole path would crowd out the other columns
        cells = (text or "-" for text in (about["held_out"], about["date"], model))
        table.add_row(status.run, status.state, where, loss, *cells, reason)
    plain_console().print(table)


def compare(runs: Sequence[str], as_json: bool, output_dir: str) -> None:
    """Show a column for each run, with its latest evaluation and its values of the keys in which the runs differ."""
    folders = [RunFolder.find(run, output_dir) for run in runs]
    statuses = list(map(stored_status, folders))
    differing = differences(list(map(flat_keys, folders)))
    if as_json:
        keys = [{key: values[index] for key, *values in differing} for index in range(len(runs))]
        listed = map(as_listed, folders, statuses)
        print(to_json([row | {"differences": own} for row, own in zip(listed, keys, strict=True)]))
        return
    scores = [_scores(folder, status.progress) for folder, status in zip(folders, statuses, strict=True)]
    table = Table(box=None, pad_edge=False)
    for heading in ("", *(status.run for status in statuses)):
        table.add_column(Text(heading), overflow="fold")
    table.add_row("state", *(status.state for status in statuses))
    for name in dict.fromkeys(name for own in scores for name in own):
        table.add_row(name, *(own.get(name, "-") for own in scores))
    table.add_row()
    for row in differing:
        table.add_row(*map(Text, row))
    plain_console().print(table)
    if not differing and len(runs) > 1:
        plain_console().print("no key differs")


def _scores(folder: RunFolder, progress: Progress) -> dict[str, str]:
    scores = {"step": position(progress.step, progress.done, progress.max_steps)}
    row = folder.last("evaluations") or {}
    if row.get("loss") is not None:
        scores["evaluated at step"] = str(row["step"])
        error = f" ± {row['standard_error']:.4f}" if row.get("standard_error") else ""
        scores[f"held-out {progress.metric.name}"] = f"{progress.metric.value(row['loss']):.4f}{error}"
    scores |= {f"answers: {one.name}": f"{one.mean:.4f}" for one in metrics_in(row) if one.mean is not None}
    forms = {"accuracy": ("accuracy", ".1%"), "macro_f1": ("macro F1", ".3f"), "score": ("score", ".4f")}
    return scores | {f"held-out {name}": f"{row[key]:{form}}" for key, (name, form) in forms.items() if row.get(key)}


def show(run: str, as_json: bool, output_dir: str) -> None:
    """Show where a run is and what its replicas do, or what came of it."""
    with explaining_absence(run, output_dir):
        client = RunClient(run, output_dir)
    if not client.folder.store.in_progress():
        status = stored_status(client.folder)
        if as_json:
            print(to_json(as_listed(client.folder, status)))
        else:
            show_end(client.folder, status, with_batch=True)
    elif "metrics_url" in client.folder.read_state():
        show_status(client.status(), as_json)
    else:
        show_starting(client.folder.name, as_json)
    if not as_json and (error := read_start_error(client.folder)):
        plain_console().print(error)


def show_end(
    folder: RunFolder, status: RunStatus, end: str | None = None, known: Outline | None = None, with_batch: bool = False
) -> None:
    """Say what came of a run that is not in progress, where its time went, and how it can go on.

    Args:
        end: How it ended, if more is known than what the run's folder tells.
        known: As in `launch.stored.summary.stored_status`.
        with_batch: Whether to add the last step's batch, and how many replicas the run can use.
    """
    console = plain_console()
    progress = status.progress
    if status.state != "damaged":
        for text in outcome(folder, progress.step, progress.metric):
            console.print(text)
        for label, text in batch_facts(progress) if with_batch else ():
            console.print(f"{label}: {text}")
    if progress.epsilon is not None:
        console.print(f"privacy: epsilon {progress.epsilon:g} is spent")
    for label, text in (*time_facts(progress), *waiting_advice(progress)):
        console.print(f"{label}: {text}")
    console.print(end or f"{status.run}: {status.text}{_what_is_left(progress)}")
    for command in commands_after(folder, status, known):
        console.print(f"  {command}")


def _what_is_left(progress: Progress) -> str:
    """Return the end of a sentence about a run. Once its batch has changed, the number of its steps is not known."""
    left = progress.max_steps - progress.completed
    if left <= 0:
        return ""
    if progress.done is None:
        return "; 1 step is left" if left == 1 else f"; {left} steps are left"
    return f"; {math.ceil(100 * left / progress.max_steps)}% of the run is left"


def commands_after(folder: RunFolder, status: RunStatus, known: Outline | None = None) -> list[str]:
    """Return what can be done with a run that is not in progress. `known` is as in `show_end`."""
    if status.state == "damaged":
        return []
    commands = []
    job = job_of(folder)
    progress = status.progress
    # A resume only repeats the verdict on a complete run, but it computes skipped steps again.
    is_complete = progress.completed >= progress.max_steps and math.isfinite(progress.loss or 0.0)
    if status.state != "done" and not (status.state == "numerics" and is_complete):
        if job:
            commands.append(f"{job.delete_command}  # once it has ended; then apply its objects again")
        else:
            commands.append(f"zoray resume {shlex.quote(folder.reference)}")
    takes_best = stored_keys(folder).get("load_best_model_at_end", True)
    if progress.step and not failure_of(folder, progress.metric, progress.step, takes_best):
        best = None if takes_best else better_than_last(folder, progress.step)
        step = "" if best is None or _is_out_of_reach(folder, best) else f" --step {best}"
        adapter = " --adapter" if (known or outline(folder)).adapter_only else ""
        export = f"zoray export {shlex.quote(folder.reference)}{step} --to DIR{adapter}"
        if job and not folder.store.is_remote:
            export += f" --kubernetes --namespace {job.namespace}  # add the run's --image and --storage-claim, if any"
        commands.append(export)
    return commands


def _is_out_of_reach(folder: RunFolder, step: int) -> bool:
    """Return whether a step is below the floor and has no snapshot."""
    secured = snapshot_steps(folder.store.locate(FOLDER))
    if not secured or step in secured:
        return False
    with open_salvaged(folder.store) as ledger:
        snapshots = folder.snapshots_in(stored_keys(folder).get("snapshot_dir"))
        return step < ledger.floor_step and not is_complete(snapshots, step)


def watch(run: str, output_dir: str) -> None:
    """Show a run until it ends.

    Raises:
        RunError: There is no such run, or its job was killed.
    """
    client = RunClient(run, output_dir)
    try:
        with Display(client.folder) as display:
            follow(client.folder, client.status, display.show)
    except KeyboardInterrupt:
        name = client.folder.reference
        plain_console().print(f"{name} goes on; `zoray stop {name}` ends it")
        return
    status = stored_status(client.folder)
    if status.state == "lost":
        advice = f"nothing that was committed is lost: {how_to_continue(client.folder)}"
        raise RunError(f"{status.run} is lost: {status.text}.", where=client.folder.address, advice=advice)
    show_end(client.folder, status)


def scale(run: str, replicas: int, output_dir: str, memory: str | None = None, grow: bool | None = None) -> None:
    """Change how many replicas a run should have, the memory of new ones, and whether the batch follows them."""
    from actors.metrics.device_count import describe_devices
    from launch.runtime.idle_replicas import keys_for
    from launch.watching.batch_advice import requested, show_gain, show_scaled_batch

    client = RunClient(run, output_dir)
    folder = client.folder
    before = client.scale(replicas, memory, grow)
    config = requested(folder, memory, grow)
    say = plain_console().print
    warn = plain_console(stderr=True).print
    own = before.target - sum(before.guests.values())
    sites = len((config.sites or {}).keys() - guest_sites(config.sites))
    earlier = f" at each site, {own // sites}" if sites else f", {own}"
    say(f"{before.run}: {counted(replicas, 'replica')} wanted{earlier} before")
    if before.capacity is not None or config.gpus_per_replica:
        say(describe_devices(config, replicas, before.capacity))
    if before.guests:
        effect = f"has no effect while guest {before.lead} leads the run" if before.lead else "does not include guests"
        say(f"this number {effect}; `zoray join --replicas` sets the number of a guest's replicas")
    if memory is None:  # replicas of two kinds of memory are not alike
        show_gain(config, before, replicas)
    show_scaled_batch(folder, config, before, replicas)
    if keys := keys_for(config, replicas):
        which = "this run if you stop and resume it with them" if config.grow and config.max_batch_size else "a new run"
        warn(f"note: these keys give all {replicas} work in {which}:\n  replicas={replicas} {' '.join(keys)}")
    for text in _missing_pods(folder, replicas, own):
        warn(text)


def choose_machines(run: str, output_dir: str, exclude: list[str], admit: list[str]) -> None:
    """Keep a run's replicas off some machines, and admit others again."""
    client = RunClient(run, output_dir)
    client.choose_machines(exclude, admit)
    for name in exclude:
        plain_console().print(f"{client.folder.name}: {name} is excluded; its replicas finish their work, and leave")
    for name in admit:
        plain_console().print(f"{client.folder.name}: {name} is admitted, and its faults are forgotten")


def _missing_pods(folder: RunFolder, replicas: int, earlier: int) -> Iterator[str]:
    """Yield what to do on Kubernetes, if the replicas get no pods by themselves."""
    limit = os.environ.get("ZORAY_MAX_REPLICAS", "")
    if limit.isdecimal() and replicas > int(limit):
        yield (
            f"warning: this cluster began with pods for at most {limit} replicas. Unless you have done so, raise "
            "`maxReplicas` with `kubectl edit raycluster`; for the clusters of later retries and suspensions, also "
            f"apply the run again with `--max-replicas {replicas}`"
        )
    job = job_of(folder)
    if job is not None and job.kind == "job" and replicas > earlier:
        command = f"kubectl -n {job.namespace} scale deployment/{job.name}-workers --replicas=PODS"
        yield f"note: a run rendered with --plain gets more pods only from `{command}`"


def stop(run: str, output_dir: str) -> None:
    """End a run at its next step boundary."""
    client = RunClient(run, output_dir)
    client.stop()
    begun = client.folder.store.has_ledger()
    later = f"at its last committed step; {how_to_continue(client.folder)}" if begun else "before its first step"
    plain_console().print(f"{client.folder.reference} stops {later}")
