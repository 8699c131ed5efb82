"""`Summary`, the flat record of a stored run in earlier releases, and what took it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING

from actors._internal.reporting.status import Progress, RunStatus, position
from launch._internal.stored.code import Outline
from launch._internal.stored.summary import as_listed, follow, stored_status
from launch._internal.terminal.display import Display
from launch._internal.watching.status import commands_after, show_end
from zoray._core.evaluation import LOSS, Metric
from zoray._core.lookup.old_names import old_arguments, old_members
from zoray._core.run.folder import RunFolder

if TYPE_CHECKING:
    from launch.control import Run


@old_members(rewards="zoray.compat._members:rewards")
@old_arguments(rewards="metric")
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
    machine_seconds: dict[str, float] = field(default_factory=dict, hash=False)
    distinct_examples: int = 0
    forwards: int = 0
    date: str | None = None
    model: str | None = None
    held_out: str | None = None
    transfer_share: float | None = None


def summarize(folder: RunFolder, known: Outline | None = None) -> Summary:
    """Return the state of a run. With `known`, its config.yaml is not loaded."""
    return Summary(**as_listed(folder, stored_status(folder, known), known))


def in_progress(folder: RunFolder) -> bool:
    """Return whether a coordinator works on the run, or one is about to."""
    return folder.store.in_progress()


def stored_position(step: int | None, done: float | None, max_steps: int | None) -> str:
    """Say how far a run is, from the fields of its `Summary`."""
    return position(step or 0, done, max_steps or 0)


def show_summary(summary: Summary, end: str | None = None, folder: RunFolder | None = None) -> None:
    """Say what came of a run that is not in progress, and how it can go on."""
    show_end(folder or RunFolder(summary.path), _status(summary), end, _outline(summary))


def next_commands(summary: Summary, folder: RunFolder | None = None) -> list[str]:
    """Return what can be done with a run that is not in progress."""
    return commands_after(folder or RunFolder(summary.path), _status(summary), _outline(summary))


def show_until_end(run: Run, display: Display, signals: Sequence[Callable[[], object]] = ()) -> None:
    """Show a run while a coordinator works on it. Each new element of `signals` is called once."""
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
    return Outline(summary.max_steps or 0, summary.metric, summary.adapter_only)
