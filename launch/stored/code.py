"""Lets commands read a run without loading its classes, which checking its configuration would do."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from zoray.errors import ConfigError
from zoray.ledger.evaluation import LOSS, Metric
from zoray.ledger.store.base import CONFIG
from zoray.run.folder import RunFolder
from zoray.schema.engines import ENGINES
from zoray.system.files import StoreError, is_uri, local_copy
from zoray.user_code.functions import NeedsCode, without_code
from zoray.user_code.pickles import STUB, Entry, is_loadable, read_stub, stub_path
from zoray.user_code.portable import PYTHON

if TYPE_CHECKING:
    from zoray.schema import RunConfig


class Outline(NamedTuple):
    """What the summary of a run needs of its configuration."""

    max_steps: int
    metric: Metric
    adapter_only: bool

    @staticmethod
    def of(config: RunConfig) -> Outline:
        """Return the outline of a configuration that is loaded already."""
        return Outline(config.max_steps, config.task.metric, config.engine_rule.is_external)


def stored_keys(folder: RunFolder) -> dict[str, Any]:
    """Return the keys of a run's config.yaml, unchecked. The folder of its code does not depend on the caller's."""
    with folder.document() as (document, start):
        task = document.data.get("task")
        if isinstance(task, dict) and isinstance(code := task.get("functions_dir"), str) and not is_uri(code):
            task["functions_dir"] = str(start / os.path.expanduser(code))
        return document.data


def outline(folder: RunFolder) -> Outline:
    """Return the outline of a run, and import none of its code. Its configuration is checked too, unless that would.

    Raises:
        ZorayError: config.yaml cannot be read, or is wrong.
    """
    with suppress(NeedsCode), without_code():
        return Outline.of(folder.config())
    keys = stored_keys(folder)
    task = keys["task"] if isinstance(keys.get("task"), dict) else {}
    try:
        adapter_only = ENGINES[task.get("engine", "transformers")].is_external
        return Outline(int(keys["max_steps"]), _metric(folder, task), adapter_only)
    except (KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"The configuration is damaged: {error}.", where=folder.store.locate(CONFIG)) from error


def _metric(folder: RunFolder, task: dict[str, Any]) -> Metric:
    """Return the metric of a task. For a class of the user's that has left no record, it is the minimized loss."""
    from zoray.schema.tasks import section_of

    with suppress(NeedsCode), without_code():
        return section_of(task).metric
    if entry := _entry(task.get("kind"), task):
        return Metric(*entry["metric"])
    return folder.stored_metric() or LOSS


def config_to_show(folder: RunFolder, trust: bool) -> RunConfig:
    """Return a run's configuration, or raise a `ConfigError` if that needs its code, and it is not trusted."""
    try:
        with nullcontext() if trust else without_code():
            return folder.config()
    except NeedsCode as needed:
        what = f"This needs the run's {needed}. Loading that runs its code."
        raise ConfigError(what, where=folder.store.locate(CONFIG), advice="if you trust the run, add --trust") from None


@contextmanager
def replaying(run: str, output_dir: str, trust: bool, salvages: bool = False) -> Iterator[None]:
    """Let a block replay a run without loading stored code. A stand-in takes the place of a stored loss.

    Args:
        trust: Whether to load the classes that replay cannot do without.
        salvages: As for `RunFolder.find`.

    Raises:
        ConfigError: The run has such a class, and is not trusted.
    """
    from zoray.schema.backprop import LOSSES, LossRules
    from zoray.step.gradients.losses import Loss
    from zoray.step.recipe import LOSS_CLASSES

    folder = RunFolder.find(run, output_dir, salvages)
    keys = stored_keys(folder)
    task = keys["task"] if isinstance(keys.get("task"), dict) else {}
    needed = [str(name) for name in (keys.get("optimizer"), task.get("kind")) if _entry(name, task)]
    if needed and not trust:
        what = f"This needs {' and '.join(needed)}, which is stored with the run. Loading that runs its code."
        raise ConfigError(what, where=folder.store.locate(CONFIG), advice="if you trust the run, add --trust")
    if not _entry(keys.get("loss"), task):
        yield
        return
    own_keys = tuple(key for part in LOSSES.values() for key in part.keys if key in keys)

    class NotLoaded(Loss[Any]):
        def compute(self, forward: object, batch: object) -> Any:
            raise NotImplementedError

    LOSSES[keys["loss"]] = LossRules(own_keys, 1.0, check=lambda config: None)
    LOSS_CLASSES[keys["loss"]] = NotLoaded
    try:
        yield
    finally:
        del LOSSES[keys["loss"]], LOSS_CLASSES[keys["loss"]]


def unloadable_code(folder: RunFolder) -> dict[str, Any]:
    """Return the keys with functions or classes that are stored as bytecode of another Python, and their values."""
    keys = stored_keys(folder)
    task = keys["task"] if isinstance(keys.get("task"), dict) else {}
    flat = keys | {f"task.{name}": value for name, value in task.items()}

    def is_unloadable(value: Any) -> bool:
        entries = (_entry(name, task) for name in (value if isinstance(value, list) else [value]))
        return not all(map(is_loadable, filter(None, entries)))

    return {key: value for key, value in flat.items() if is_unloadable(value)}


def refusal_of(folder: RunFolder, unloadable: Mapping[str, Any]) -> ConfigError:
    """Return the error for `unloadable_code`, with the call that gives it again."""

    def spelled(value: Any) -> str:
        return f"[{', '.join(map(spelled, value))}]" if isinstance(value, list) else str(value).rpartition(":")[2]

    of_task = [f"{key[5:]!r}: {spelled(value)}" for key, value in unloadable.items() if key.startswith("task.")]
    arguments = [f"{key}={spelled(value)}" for key, value in unloadable.items() if not key.startswith("task.")]
    arguments += [f"task={{{', '.join(of_task)}}}"] if of_task else []
    what = f"The run has stored {', '.join(unloadable)} as bytecode of another Python, which {PYTHON} cannot run."
    call = f"zoray.open({folder.address!r}).resume({', '.join(arguments)})"
    return ConfigError(what, where=folder.store.locate(CONFIG), advice=f"give the same code again, with {call}")


def _entry(name: object, task: object) -> Entry | None:
    """Return the entry of a key's value if `zoray.train` has stored it, as a pickle or in a copy of its module."""
    folder = task.get("functions_dir") if isinstance(task, Mapping) else None
    if isinstance(name, str) and ":" in name and isinstance(folder, str):
        module, _, attribute = name.partition(":")
        with suppress(StoreError):  # checking the configuration reports it
            local = local_copy(folder)
            return read_stub(stub_path(local, module)).get(attribute) or read_stub(stub_path(local, STUB)).get(name)
    return None
