"""`zoray train --or-resume`: the same command starts a run and continues it, for schedulers that repeat a job."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from actors.coordinator.supervision.kubernetes_job import how_to_continue
from launch.jobs.in_job import with_lasting_folder
from launch.policy import policy_of
from launch.runtime.gpus import RunFileHere, leaves_gpus_open
from launch.runtime.threads import with_threads_of
from launch.stored.summary import write_start_error
from launch.terminal.console import plain_console
from launch.training.changes import keeping_advice
from launch.training.guest_lead import other_job
from launch.training.train import Stopped, continue_run, is_being_prepared, train
from zoray.errors import ConfigError, RunError, ZorayError
from zoray.ledger.floor import FOLDER
from zoray.plurals import in_steps
from zoray.run.folder import RunFolder, StorageError
from zoray.run.kept_inputs import COPY_NAME
from zoray.run.origin import ORIGIN
from zoray.run.own_files import RUN, Listing
from zoray.run_file.load import RunFile
from zoray.run_file.parent import as_begun
from zoray.run_file.small_data import SMALL_BATCH
from zoray.run_file.uploads import INPUTS, UPLOAD
from zoray.schema import RunConfig
from zoray.schema.fixed import as_settled, changed
from zoray.schema.pass_size import PASS_SIZE_KEYS
from zoray.system.files import resolved
from zoray.system.release import __version__

_SECTIONS = ("task", "quantization", "privacy")
"""The sections whose keys have defaults of their own."""

LOCK_TIMEOUT = 180.0
"""Seconds to wait for another process that still has the run, as a pod that is being ended."""

MAKING_SECONDS = 1.0
"""Seconds in which a process that has just made a run's folder takes its lock, or hands it to the coordinator."""


def train_or_resume(config_path: str, overrides: list[str]) -> None:
    """Continue the run of the configuration's `run_name`, or start it if it has no first step.

    Keys that do not change what is computed (replicas, evaluation, more steps) may differ from the run's. If the start
    fails, `zoray status` says why.

    Raises:
        Stopped: It was stopped by a signal. If `zoray stop` stopped it, the command ends with status 0, so that a
            scheduler does not start it again.
    """
    run = NamedRun(config_path, overrides)
    store = run.folder.store
    _wait_for_other(run.folder)
    if not store.has_ledger() and store.exists():
        time.sleep(MAKING_SECONDS)
        _wait_for_other(run.folder)
    run.start_or_continue()


class NamedRun:
    """The run that a run file names, whether it has begun or not."""

    def __init__(self, config_path: str, overrides: list[str]) -> None:
        self._path = config_path
        self._overrides = overrides
        self._file = RunFileHere(config_path, overrides)
        self._config = with_lasting_folder(self._file.complete())
        if self._config.run_name is None:
            what = "--or-resume and --or-join cannot tell which run to continue: run_name is not given."
            raise ConfigError(what, where=f"{config_path}, run_name", advice="name the run: run_name=...")
        self.folder = RunFolder.at(self._config.output_dir, self._config.run_name)
        self.folder.store.check_access()

    def as_begun(self) -> RunConfig:
        """Return the configuration with which the run goes on. It raises if that would compute something else."""
        begun = self.folder.config()
        keeps_gpus = leaves_gpus_open(self._file.given) and self._config.gpus_per_replica != begun.gpus_per_replica
        if self._config.from_run is None and not keeps_gpus:
            return _as_begun(self.folder, self._config, self._path, self._file)
        gpus = [f"gpus_per_replica={begun.gpus_per_replica}"] if keeps_gpus else []  # other defaults follow them
        file = RunFileHere(self._path, [*self._overrides, *gpus], take_parent=as_begun(begun))
        return _as_begun(self.folder, with_lasting_folder(file.complete()), self._path, file)

    def start_or_continue(self) -> None:
        """Do what `train_or_resume` does once no other job has the run."""
        folder = self.folder
        before = folder.read_state()
        try:
            if folder.store.has_ledger():
                continue_run(folder, self.as_begun())
            elif is_being_prepared(folder):
                train(self._path, self._overrides, again=True)
            else:
                _delete_if_abandoned(folder, self._path)
                train(self._path, self._overrides)
        except Stopped as stopped:
            if stopped.by_signal:
                raise
        except StorageError:
            raise  # there is no place for it
        except ZorayError as error:
            with suppress(StorageError):
                if _has_failed_to_start(folder, before):
                    write_start_error(folder, error, policy_of(self._config).stored_error(error))
            raise


def _as_begun(folder: RunFolder, config: RunConfig, path: str, file: RunFile) -> RunConfig:
    """Return a run file's configuration with what was settled when the run began.

    Raises:
        RunError: It would compute something else.
    """
    begun = folder.config()
    if _release_of(folder) != __version__:
        config = _with_begun_defaults(begun, config, file.given)
    for name, size in _begun_pass_size(begun, config, file.given).items():
        if size != getattr(config, name):
            plain_console(stderr=True).print(f"note: the run keeps its {name} of {size}")
            config = config.model_copy(update={name: size})
    if file.given.get("delay") is None:  # its default follows `max_steps` and `grow`, which may change
        config = config.model_copy(update={"delay": begun.delay})
    if "max_eval_samples" not in file.given:  # so does this one, and other rows would make evaluations incomparable
        config = config.model_copy(update={"max_eval_samples": begun.max_eval_samples})
    if file.given.get("batch_size") is None and begun.batch_size == SMALL_BATCH:  # a longer run would get the usual one
        config = config.model_copy(update={"batch_size": begun.batch_size})
    config = lengthened(begun, as_settled(begun, with_threads_of(begun, config)), file.has_rate)
    for key, old, new in changed(begun, config):
        advice = f"give it another run_name, or keep the key as it was: {how_to_continue(folder)}"
        raise RunError(
            f"{key} was {old!r} and would become {new!r}; that would be another run under the same name.",
            where=f"{path}, {key}",
            advice=f"{advice}. {keeping_advice(folder, begun, key, config, in_file=True)}",
        )
    return config


def _with_begun_defaults(begun: RunConfig, config: RunConfig, written: Mapping[str, Any]) -> RunConfig:
    """Return the run's configuration with only the keys that the file writes: releases differ in their defaults."""
    keys = begun.model_dump()
    for name, value in config.model_dump().items():
        given = written.get(name)
        if name == "trainable" and isinstance(value, dict) and value.keys() == _section(keys, name).keys():
            (kind,) = value  # its keys are one level down, and its name alone writes none of them
            keys[name][kind] |= _written(value[kind], _section(_section(written, name), kind))
        elif isinstance(given, dict) and isinstance(keys.get(name), dict) and name in _SECTIONS:
            keys[name] |= _written(value, given)
        elif given is not None:
            keys[name] = value
    with suppress(ValidationError):  # the file asks for another run, and the caller names the key
        return RunConfig.model_validate(keys)
    return config


def _section(keys: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    section = keys.get(name)
    return section if isinstance(section, dict) else {}


def _written(values: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if given.get(key) is not None}


def _release_of(folder: RunFolder) -> str:
    """Return the version of Zoray that has begun a run."""
    with folder.store.open_ledger(repair=False, quick=True) as ledger:
        return str(ledger.header["identity"].get("version"))


def _begun_pass_size(begun: RunConfig, config: RunConfig, written: Mapping[str, Any]) -> dict[str, int]:
    """Return the run's size of a pass, if the file has a default, which follows the machines or `replicas`.

    For sampling, the value tells a default too: `zoray render` and `zoray submit` write that one out.
    """
    key = PASS_SIZE_KEYS.get(config.estimator)
    if key is None or begun.estimator != config.estimator:
        return {}
    old = getattr(begun, key)
    new = getattr(config, key)
    if written.get(key) is None:
        return {key: old}
    if config.task.generates and (begun.gpus_per_replica or config.gpus_per_replica):
        with suppress(ValidationError):  # the default does not fit the file's other keys
            if new == getattr(RunConfig.model_validate({**config.model_dump(), key: None}), key):
                return {key: old}
    return {}


def _has_failed_to_start(folder: RunFolder, state_before: Mapping[str, object]) -> bool:
    """Return whether the run's own state tells nothing of an error, and no other job is at work on it."""
    if folder.store.owner() is not None:
        return False
    return not folder.store.has_ledger() or folder.read_state() == state_before


def _delete_if_abandoned(folder: RunFolder, run_file: str) -> None:
    """Delete what a run leaves that is killed before its first step, if its folder contains nothing else."""
    place = resolved(folder.address)
    try:
        listing = Listing(place, RUN)
    except OSError:
        return
    if listing.others or Path(resolved(run_file)).is_relative_to(place):
        return
    if not listing.own:
        listing.remove_empty_folders()
        return
    has_weights = any(path.startswith(("snapshots/step-", f"{FOLDER}/")) for path in listing.own)  # it lost its ledger
    has_objects = any(
        name not in (UPLOAD, ORIGIN) and not COPY_NAME.fullmatch(name) for name in folder.store.names(INPUTS)
    )
    if folder.store.proof() and not (has_weights or has_objects):
        with folder.store.lock() as lock:
            if not folder.store.has_ledger():  # another process may have begun it meanwhile
                folder.store.delete(lock)


def _wait_for_other(folder: RunFolder) -> None:
    """Wait until no other process has the run, but not forever: the lock then refuses, and says why."""
    owner = other_job(folder)
    if owner is None:
        return
    who = f"process {owner['pid']} on {owner['host']}"
    plain_console().print(f"{folder.name} is run by {who}: waiting up to {LOCK_TIMEOUT:g} s for it to end")
    deadline = time.monotonic() + LOCK_TIMEOUT
    while other_job(folder) is not None and time.monotonic() < deadline:
        time.sleep(1.0)


def lengthened(begun: RunConfig, config: RunConfig, has_rate: bool) -> RunConfig:
    """Return a run file's configuration with the run's own value of what follows from its length.

    Args:
        has_rate: Whether the file gives `learning_rate`. The default depends on `max_steps`.
    """
    if (begun.estimator, begun.method) != (config.estimator, config.method):
        return config  # another run, whose rate means something else
    rate = config.learning_rate if has_rate else begun.learning_rate
    # Epochs have been turned into `max_steps`. The ledger records those of the start, and has counted progress by them.
    epochs = {"num_train_epochs": begun.num_train_epochs, "expected_examples": begun.expected_examples}
    kept = config.model_copy(update={"learning_rate": rate, **epochs})
    if config.learning_rate not in (None, kept.peak_rate) and not changed(begun, kept):
        default = f"a new run of {in_steps(config.max_steps)} would have {config.peak_rate:g}"
        plain_console(stderr=True).print(f"note: the run keeps its learning_rate of {kept.peak_rate:g}; {default}")
    return kept
