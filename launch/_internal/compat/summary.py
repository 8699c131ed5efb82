"""`Summary`, the flat record of a stored run in earlier releases, what took it, and the old keys of a status's JSON."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, fields, is_dataclass
from typing import TYPE_CHECKING

from actors._internal.reporting.status import Progress, RunStatus, position
from zoray._core.evaluation import LOSS, REWARD, Metric
from zoray._core.run.folder import RunFolder
from zoray.compat.aliases import with_old_keys

if TYPE_CHECKING:
    # Their modules are imported late: `stored/summary.py` imports this one through the table of old names.
    from launch._internal.stored.code import Outline
    from launch._internal.terminal.display import Display
    from launch.control import Run


@dataclass(frozen=True, slots=True)
class Summary:
    """A run on disk. Its fields are the keys of `launch._internal.stored.summary.as_listed`."""

    name: str
    path: str
    reference: str
    state: str
    step: int | None
    max_steps: int | None
    loss: float | None
    text: str | None
    metric: Metric = LOSS
    held_out_loss: float | None = None
    held_out_accuracy: float | None = None
    adapter_only: bool = False
    goodput: float | None = None
    held_out_step: int | None = None
    epsilon: float | None = None
    done: float | None = None
    batch_size: int = 0
    passes: int = 0
    examples_per_second: float = 0.0
    noise_scale: float | None = None
    useful_replicas: int | None = None
    noise_is_lower_bound: bool = False
    sites: int = 0
    waiting: float | None = None
    advised_delay: int = 0
    lacks_passes: bool = False


def summarize(folder: RunFolder, known: Outline | None = None) -> Summary:
    """Return the state of a run. With `known`, its config.yaml is not loaded."""
    from launch._internal.stored.summary import as_listed, stored_status

    return Summary(**as_listed(folder, stored_status(folder, known), known))


def in_progress(folder: RunFolder) -> bool:
    """Return whether a coordinator works on the run, or one is about to."""
    return folder.store.in_progress()


def stored_position(step: int | None, done: float | None, max_steps: int | None) -> str:
    """Say how far a run is, from the fields of its `Summary`."""
    return position(step or 0, done, max_steps or 0)


def show_summary(summary: Summary, end: str | None = None, folder: RunFolder | None = None) -> None:
    """Say what came of a run that is not in progress, and how it can go on."""
    from launch._internal.watching.status import show_end

    show_end(folder or RunFolder(summary.path), _status(summary), end, _outline(summary))


def next_commands(summary: Summary, folder: RunFolder | None = None) -> list[str]:
    """Return what can be done with a run that is not in progress."""
    from launch._internal.watching.status import commands_after

    return commands_after(folder or RunFolder(summary.path), _status(summary), _outline(summary))


def show_until_end(run: Run, display: Display, signals: Sequence[Callable[[], object]] = ()) -> None:
    """Show a run while a coordinator works on it. Each new element of `signals` is called once."""
    from launch._internal.stored.summary import follow

    handled = 0

    def ask() -> RunStatus:
        nonlocal handled
        if len(signals) > handled:
            handled += 1
            signals[handled - 1]()
        return run.status()

    follow(run.folder, ask, display.show)


def _status(summary: Summary) -> RunStatus:
    shared = {field.name: getattr(summary, field.name) for field in fields(Progress) if hasattr(summary, field.name)}
    shared.update(step=summary.step or 0, max_steps=summary.max_steps or 0)
    return RunStatus(summary.name, summary.state, 0, (), Progress(**shared), {}, summary.text)


def _outline(summary: Summary) -> Outline:
    from launch._internal.stored.code import Outline

    return Outline(summary.max_steps or 0, summary.metric, summary.adapter_only)


def json_with_old_keys(current: Callable[[object], str]) -> Callable[[object], str]:
    """Let `to_json` write the flag `rewards` beside each `metric`."""

    @functools.wraps(current)
    def to_json(value: object) -> str:
        return current(_as_dicts(value))

    return to_json


def _as_dicts(value: object) -> object:
    if isinstance(value, list):
        return [_as_dicts(item) for item in value]
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value, dict_factory=with_old_keys)
    if isinstance(value, dict) and isinstance(value.get("metric"), Metric):
        return {**value, "rewards": value["metric"].name == REWARD.name}
    return value
