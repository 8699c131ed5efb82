"""`zoray train` and `zoray resume`: run a job on a Ray cluster, and show it."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from pathlib import Path

from actors.coordinator.supervision.kubernetes_job import how_it_goes_on, job_of
from actors.metrics.device_count import gpu_types
from actors.metrics.status import Progress
from actors.protocol.messages import Finish
from actors.storage.scaling import forget_replaced, scaled
from launch.inputs import with_inputs_in_bucket
from launch.jobs import in_job
from launch.jobs.published import NOT_LEADING, publish, publishing
from launch.jobs.stopping import stop_own_job
from launch.policy import policy_of
from launch.results.parent import release_parents, take_parent
from launch.runtime.cluster import connect, describe_connect, importing_ahead
from launch.runtime.gpus import RunFileHere
from launch.runtime.preflight import check_inputs, check_machine
from launch.runtime.signals import STOPPED, leaving_with_own_ray, on_signal
from launch.runtime.threads import with_shared_cores
from launch.stored.summary import remove_start_error, stored_status
from launch.terminal.console import clock, plain_console
from launch.terminal.display import Display
from launch.terminal.view import exchanged
from launch.training.changes import begun_config, resumed_config
from launch.training.guest_lead import join_lead, join_successor, lead_until_end
from launch.watching.distant import publishing_page
from launch.watching.status import show_end
from zoray.data.parts.with_run import RunTokens
from zoray.errors import (
    DataError,
    LedgerError,
    NumericsError,
    ResourceError,
    RunError,
    StoppedAtStart,
    ZorayError,
    shorten,
)
from zoray.ledger.commits import Pace
from zoray.ledger.store import open_store
from zoray.ledger.store.lock import Lock
from zoray.model.weights.download import downloading
from zoray.model.weights.source import needs_download, pin_revision
from zoray.plurals import counted, in_steps
from zoray.run.folder import RunFolder
from zoray.run.kept_inputs import keep_inputs, warn_of_other_tokenizer, with_kept_adapter
from zoray.run.only_copy import restore_floor
from zoray.run.origin import keep_origin
from zoray.run.own_files import remove_run
from zoray.run.retention import Shelf
from zoray.run.skipped_steps import step_to_resume
from zoray.run.snapshot_owner import take_for_new_run, take_for_stored_run
from zoray.run_file.default_pass import DefaultPass
from zoray.run_file.recipe_choice import describe_training
from zoray.run_file.uploads import as_submitted, within_upload
from zoray.schema import RunConfig
from zoray.step.pacing.pace import pace_before, progress_at
from zoray.step.recipe import make_recipe
from zoray.system.files import exists, expanded

_ERRORS: dict[str, type[ZorayError]] = {"numerics": NumericsError, "storage": LedgerError, "failed": RunError}
"""The error class for each reason with which a run can fail."""


class Stopped(SystemExit):
    """The run was stopped, by a signal to this process or by `zoray stop`."""

    def __init__(self, by_signal: bool) -> None:
        super().__init__(STOPPED)
        self.by_signal = by_signal


class Host:
    """Who has started a job. This is the command; `zoray.train` has a subclass."""

    def with_inputs(self, config: RunConfig, folder: RunFolder) -> RunConfig:
        """Store the inputs that only the host has, and return the configuration with their new paths."""
        return config

    def announce(self, folder: RunFolder) -> None:
        """Take note that the run has passed the checks that need no Ray."""

    def display(self, folder: RunFolder) -> Display:
        """Return what shows the run."""
        return Display(folder)


_COMMAND = Host()


@importing_ahead()
def train(config_path: str | None, overrides: list[str], host: Host = _COMMAND, again: bool = False) -> None:
    """Start a run and show it until it ends.

    If it ends before its first step, its folder is deleted, unless it was stopped and has tokens.

    Args:
        config_path: The run file, or None if the overrides are all its keys.
        again: Whether the folder of `run_name` is there, with the tokens of a start that was interrupted.
    """
    run_file = RunFileHere(config_path, overrides, take_parent=take_parent)
    config, threads = with_shared_cores(run_file.complete())
    if threads:
        plain_console().print(threads)
        config = run_file.default_pass.applied(config)
    given_folder = config.output_dir
    config = in_job.with_lasting_folder(config)
    # First, because the cache for models is often on the same volume.
    open_store(expanded(config.output_dir)).check_access()
    check_machine(config)
    check_inputs(config)
    config = pin_revision(config)
    if again:
        folder = RunFolder.at(config.output_dir, config.run_name or "")
    else:
        folder = RunFolder.create(config, Path(config_path or "run").stem)
    in_job.link_from(given_folder, folder)
    _begin(folder, config, host, is_new=not again, default_pass=run_file.default_pass)


def _begin(
    folder: RunFolder,
    config: RunConfig,
    host: Host,
    is_new: bool,
    break_lock: bool = False,
    default_pass: DefaultPass | None = None,
) -> None:
    """Run a job on a folder without a ledger."""
    try:
        # Without the lock, `zoray train --or-resume` in another process would take the new folder for an abandoned one.
        with folder.store.lock().acquire(break_lock) as lock:
            if not is_new:
                if folder.store.has_ledger():
                    advice = f"continue it with `zoray resume {folder.reference}`"
                    raise RunError("Another process has begun the run meanwhile.", where=folder.address, advice=advice)
                RunTokens(folder.address).end_turns()
                remove_start_error(folder)
            take_for_new_run(folder, config)
            keep_inputs(folder, config)
            keep_origin(folder, config)
            config = with_inputs_in_bucket(host.with_inputs(config, folder), folder.output_dir)
            in_job.keep_uploads(config, folder)
            config = in_job.with_kept_parent(config, folder)
            release_parents()
            folder.write_config(config)
            _run(folder, config, lock, host=host, default_pass=default_pass)
    except BaseException as error:
        # If another process has the lock, it now uses the folder.
        with suppress(RunError):
            if not folder.store.has_ledger():
                with folder.store.lock():
                    # After an error, the next start has other data or keys, and may want this name.
                    _delete_unless_started(folder, keep_tokens=not (is_new and isinstance(error, ZorayError)))
        raise


def is_being_prepared(folder: RunFolder) -> bool:
    """Return whether a run has no ledger yet, but tokens to go on with."""
    return not folder.store.has_ledger() and RunTokens(folder.address).has_any() and bool(folder.store.proof())


def resume(
    run: str,
    overrides: list[str],
    output_dir: str = "runs",
    break_lock: bool = False,
    repair: bool = False,
    host: Host = _COMMAND,
) -> None:
    """Continue a run after its last committed step. If it is finished, print its result.

    `zoray resume --help` describes the arguments.

    Raises:
        ZorayError: The run cannot continue; the error names the key if an override would change what it computes.
        Stopped: The run was stopped again.
    """
    RunFolder.meant_by(run, output_dir, to_change=True)  # it refuses a name that two runs have
    folder = in_job.find_run(run, output_dir)
    config = resumed_config(folder, overrides)
    given = {override.partition("=")[0].partition(".")[0].strip() for override in overrides}
    config = with_kept_adapter(folder, config, begun_config(folder, overrides))
    continue_run(folder, config, break_lock, repair, given, host)


@importing_ahead()
def continue_run(
    folder: RunFolder,
    config: RunConfig,
    break_lock: bool = False,
    repair: bool = False,
    given: Collection[str] = (),
    host: Host = _COMMAND,
) -> None:
    """Continue a run as `resume` does. `config` computes the same as the run's own, and replaces it.

    What `zoray scale` has set still holds, unless `config` changes that key, or it is among the keys `given`.
    """
    folder.store.require_proof()
    if is_being_prepared(folder):
        check_upload(config)
        check_machine(config)
        _begin(folder, config, host, is_new=False, break_lock=break_lock)
        return
    if not break_lock and join_lead(folder, config, given, host.announce):
        return
    with folder.store.lock().acquire(break_lock) as lock:
        folder.require_ledger()
        with folder.store.open_ledger(repair=repair, quick=True) as ledger:
            for text in ledger.warnings:
                plain_console(stderr=True).print(f"warning: {text}")
            step = ledger.next_step
            pace = pace_before(ledger)
            goes_back = step_to_resume(ledger, folder, config) < step
            try:
                take_for_stored_run(folder, config, ledger)
            except OSError as error:  # a run goes on without its snapshots
                plain_console(stderr=True).print(f"warning: the owner of the snapshots cannot be checked: {error}")
            for fault in restore_floor(ledger, Shelf(folder, config), lock.term.check, reads_all=repair):
                plain_console(stderr=True).print(f"warning: {fault}")
        check_length(config, step, pace)
        is_complete = progress_at(step, pace) >= config.max_steps and not goes_back
        if is_complete and (status := stored_status(folder)).state == "done":
            remove_start_error(folder)
            show_end(folder, status, f"{folder.name} is finished: {status.text}")
            return
        check_upload(config)
        warn_of_other_tokenizer(folder, config)
        RunTokens(folder.address).end_turns()
        check_machine(scaled(folder, config, given))
        forget_replaced(folder, step, config, given)
        config = with_inputs_in_bucket(host.with_inputs(config, folder), folder.output_dir)
        _run(folder, config, lock, resume=True, host=host)


def _run(
    folder: RunFolder,
    config: RunConfig,
    lock: Lock,
    resume: bool = False,
    host: Host = _COMMAND,
    default_pass: DefaultPass | None = None,
) -> None:
    """Start or join Ray, keep a coordinator at work, and show the run until it ends.

    Args:
        default_pass: That of a new run, which may wait for the cluster's kind of GPU.
    """
    import ray

    from actors.cluster.autoscaler import request_machines
    from actors.coordinator.supervision.supervisor import Supervisor

    began = time.monotonic()
    console = plain_console()
    before = folder.read_state()
    console.print(f"run {folder.reference}: {as_submitted(config.model)}, {in_steps(config.max_steps)}")
    console.print(describe_training(config))
    # config.yaml keeps the user's own values, so that the next job can tell whether they have changed.
    current = scaled(folder, config) if resume else config
    if (current.replicas, current.memory) != (config.replicas, config.memory):
        console.print(_describe_scaling(config, current))
    downloads_here = not os.environ.get("RAY_ADDRESS") and needs_download(config.model_keys)
    if downloads_here:
        console.print("the model is downloaded first; later runs find it on this machine")

    def exit_now() -> None:
        """Exit without Ray's shutdown, which takes seconds, and may hang if Ray's processes got the signal too."""
        display.close()
        if os.environ.get("RAY_ADDRESS") and ray.is_initialized():
            # The autoscaler would go on starting the machines that the coordinator has asked for.
            withdrawing = threading.Thread(target=request_machines, args=({}, 0), daemon=True)
            withdrawing.start()
            withdrawing.join(2.0)
        console.print("stopped while it was starting")
        if resume:
            folder.write_state(before)  # how the run ended is still true
            folder.store.flush()
        _delete_unless_started(folder)
        os._exit(STOPPED)

    host.announce(folder)
    with host.display(folder) as display, ExitStack() as job:
        with on_signal(exit_now):
            if downloads_here:
                job.enter_context(downloading(config.model_keys))
            display.say(describe_connect())
            sends_inputs = in_job.offer_kept_uploads(current, folder)
            embedded = connect(current)
            if default_pass is not None and default_pass.waits_for_gpus:
                current = config = default_pass.applied(config, gpu_types(ray.cluster_resources()))
                folder.write_config(config)
            if sends_inputs:
                current = in_job.with_sent_paths(current, folder)
            show = display.show if embedded else publishing(display.show, folder)
            if not embedded:
                job.callback(publish, NOT_LEADING, b"1")
            show = job.enter_context(publishing_page(show, folder, config))
            supervisor = job.enter_context(Supervisor(folder, current, lock, embedded, show))
            try:
                display.console.print(_describe_run(config, supervisor.prepare()))
            except StoppedAtStart as stopped:
                console.print(stopped.what)
                raise _stopped(supervisor.interrupted) from None
        if resume:
            in_job.keep_uploads(config, folder)  # only now, when a replica has found them to be the run's
            folder.write_config(config)
        remove_start_error(folder)
        advice = f"nothing that was committed is lost: continue with `zoray resume {folder.reference}`"
        farewell = f"stopped by a signal to all processes of this command; {advice}"
        with leaving_with_own_ray(farewell):
            finish = lead_until_end(supervisor, folder)
        in_job.leave_deleted_folder()
        if supervisor.interrupted and supervisor.without_coordinator and embedded:
            # `timeout`, Slurm and systemd send a signal to every process of a command, so to this run's Ray too.
            display.close()
            console.print(farewell)
            lock.release()  # or other machines would wait until it expires
            os._exit(STOPPED)
        display.show_warnings()
    lock.release()
    if join_successor(supervisor, folder, current, finish, lock.term.job):
        return
    took = clock(time.monotonic() - began) + (" since the resume" if resume else "")
    end = "ended by an error" if finish.reason in _ERRORS else finish.text
    if finish.reason == "storage" and folder.store.is_remote:  # there is no status to read, or it is another job's
        _raise_unless_done(finish, folder, supervisor.interrupted)
    if finish.reason == "stopped" and supervisor.interrupted and job_of(folder):
        console.print(f"{end}, in {took}; {how_it_goes_on(folder)}")
        raise Stopped(by_signal=True)
    show_end(folder, stored_status(folder), f"{end}, in {took}; exchanged {exchanged(supervisor.progress)}")
    _raise_unless_done(finish, folder, supervisor.interrupted)


def _describe_run(config: RunConfig, progress: Progress) -> str:
    trained = "all" if progress.trainable == progress.weights else f"{progress.trainable:,}"
    step = policy_of(config).describe_step(make_recipe(config).description)
    step += "" if config.hides_data else f"; {counted(len(config.passes), 'pass')} a step"
    first = f", continuing after step {progress.step}" if progress.step else ""
    replicas = counted(progress.replicas, "replica")
    return f"{progress.weights:,} weights, {trained} of them trained; {step}; {replicas}{first}"


def _describe_scaling(config: RunConfig, current: RunConfig) -> str:
    kept = []
    if current.replicas != config.replicas:
        kept.append(f"replicas={current.replicas} in place of {config.replicas}")
    if current.memory != config.memory:
        kept.append(f"memory={current.memory.model_dump_json(exclude_none=True)}")
    return f"the run keeps what it was scaled to: {', '.join(kept)}"


def _stopped(by_signal: bool) -> Stopped:
    """Return the exception that ends a stopped run's command, once Ray knows that its job has not failed."""
    if not by_signal:
        stop_own_job()
    return Stopped(by_signal)


def _raise_unless_done(finish: Finish, folder: RunFolder, interrupted: bool) -> None:
    if finish.reason == "stopped":
        raise _stopped(interrupted)
    if finish.reason in _ERRORS:
        kind = ResourceError if finish.lacks_resources else _ERRORS[finish.reason]
        raise kind(finish.text, where=f"step {finish.step} of {folder.name}", advice=finish.advice)


def _delete_unless_started(folder: RunFolder, keep_tokens: bool = True) -> None:
    if keep_tokens and is_being_prepared(folder):
        plain_console().print(f"what is tokenized so far is kept: continue with `zoray resume {folder.reference}`")
    elif not folder.store.has_ledger():
        remove_run(folder)


def check_length(config: RunConfig, committed: int, last: Pace | None = None) -> None:
    """Raise a `RunError` if the run has a step already that it would not have begun with this `max_steps`.

    Args:
        last: Pace of the last commit, if it has one. A large step may end beyond `max_steps`.
    """
    if (last.start if last else committed - 1) < config.max_steps:
        return
    done = math.ceil(progress_at(committed, last))
    worth = f", which count as {done} of the first size" if last else ""
    what = f"max_steps is {config.max_steps}, but {committed} steps are committed{worth}."
    advice = f"it is the run's total: for {config.max_steps} more, give max_steps={done + config.max_steps}"
    raise RunError(what, where="max_steps", advice=advice)


def check_upload(config: RunConfig) -> None:
    """Raise a `DataError` if the run has read files from an upload that is gone."""
    gone = [relative for path in config.files if (relative := within_upload(path)) and not exists(path)]
    if gone:
        what = f"The run has read {shorten(gone)} from an upload, which Ray has deleted since."
        advice = "upload a folder with these files again, or name copies: task.train=PATH task.eval=PATH model=PATH"
        raise DataError(what, where="--working-dir", advice=advice)
