"""The status of a run as text: one line, or a screen with a chart and a table of the replicas."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from actors.metrics.batch_report import batch_facts, describe_growth, describe_speed
from actors.metrics.machine_time import time_facts
from actors.metrics.status import Progress, RunStatus, describe_replicas, position
from actors.metrics.transfers import transfer_facts
from actors.metrics.waiting import waiting_facts
from launch.stored.summary import to_json
from launch.terminal.console import clock, plain_console, size
from zoray.errors import shorten
from zoray.plurals import counted
from zoray.step.rollouts.statistics import by_function
from zoray.system.progress import phase_of, share_in

_MAX_REPLICAS = 12
"""Largest number of rows in the table of replicas."""

_OF_COMPLETIONS = {
    "completion_length": "{:.1f} tokens",
    "cut_share": "{:.0%} truncated",
    "no_signal_share": "{:.0%} no signal",
    "entropy": "entropy {:.2f}",
    "turns": "{:.1f} turns",
    "tool_errors": "{:.2f} tool errors",
    "tool_seconds": "{:.2f} s in tools",
}

_CHART_HEIGHT = 5
_LABEL_WIDTH = 10
"""Columns to the left of the chart."""


def line(progress: Progress) -> str:
    """Return the progress in one line, or empty if there is nothing to say yet."""
    left = "" if progress.remaining is None else f"  {clock(progress.remaining)} left"
    if progress.activity != "training":
        return progress.activity + left if progress.loss is None else progress.activity
    if progress.loss is None:
        return f"{'next' if progress.step else 'first'} step{left}" if left else ""
    where = f"step {position(progress.step, progress.done, progress.max_steps)}"
    figure = " ".join(_main_figure(progress, progress.loss))
    details = "".join(f"  {text}" for _, text in _completions(progress))
    speed = "" if progress.hides_times else f"  {progress.split.total:.3g} s per step"
    if progress.done is not None:  # the time of a step alone would not show what more replicas have gained
        details += f"  batch {progress.step_examples}"
        speed += describe_speed(progress, "  ")
    return f"{where}  {figure}{details}{speed}{left}"


def view(status: RunStatus, width: int) -> RenderableType:
    """Render everything about a run in progress, for a terminal of `width` columns."""
    progress = status.progress
    doing = status.state if status.state == "stopping" else progress.activity
    grid = Table.grid(padding=(0, 2))
    if status.state == "starting":  # no step is under way, so the bar is that of the phase
        bar = ProgressBar(total=1, completed=share_in(doing, phase_of(doing)), width=60)
    else:
        bar = ProgressBar(total=progress.max_steps, completed=progress.completed, width=60)
    grid.add_row(Text("progress", "dim"), bar)
    active = status.count("active")
    replicas = describe_replicas(status.target, active, status.count("starting"), bool(progress.refusal))
    grid.add_row(Text("cluster", "dim"), Text(replicas + describe_growth(status.grow)))
    if status.lead:
        grid.add_row(Text("lead", "dim"), Text(f"the guest {status.lead}"))
    if status.left_out:
        advice = f". Keep new pods off: {status.cordon_command}" if status.cordon else ""
        grid.add_row(Text("left out", "dim"), Text(", ".join(status.left_out) + advice, overflow="fold", no_wrap=False))
    if status.steps_redone:
        grid.add_row(Text("done again", "dim"), Text(f"{counted(status.steps_redone, 'step')}, after wrong results"))
    if idle := status.adding_nothing:
        text = f"{shorten(idle)}: no pass in the last steps. Others are faster, or a step has too few (docs/scaling.md)"
        grid.add_row(Text("adds nothing", "dim"), Text(text, overflow="fold", no_wrap=False))
    if progress.refusal and active < status.target:
        grid.add_row(Text("refused", "dim"), Text(progress.refusal, overflow="fold", no_wrap=False))
    for label, value in facts(progress):
        grid.add_row(Text(label, "dim"), Text(value))
    curve = [(step, progress.metric.value(loss)) for step, loss in progress.curve]
    where = position(progress.step, progress.done, progress.max_steps).replace("/", " of ")
    return Group(
        Text(f"{status.run}: {doing}" + ("" if status.state == "starting" else f", step {where}"), "bold"),
        grid,
        *(Text(row, "cyan", no_wrap=True) for row in chart(curve, min(width, 80))),
        _replicas(status),
    )


def facts(progress: Progress) -> list[tuple[str, str]]:
    """Return the label and value of everything that is known of a run's progress."""
    rows = []
    if progress.remaining is not None:
        rows.append(("time left", clock(progress.remaining)))
    when = "" if progress.last_step is None else f", at step {progress.last_step}"
    if progress.last is not None:
        rows.append(("held-out", progress.last.text(progress.metric) + when))
    if progress.first is not None and progress.first_step != progress.last_step:
        rows.append(("at first", f"{progress.first.text(progress.metric)}, at step {progress.first_step}"))
    rows += [(f"  at {site}", part.text(progress.metric) + when) for site, part in progress.site_evaluations.items()]
    if progress.last_lost:
        rows.append(("last lost", f"{_printable(progress.last_lost):.200}"))
    if progress.sites_away:
        rows.append(("sites away", ", ".join(progress.sites_away)))
    if progress.loss is not None:
        split = progress.split
        speed = progress.tokens_per_second
        transfer = split.probe * (progress.transfer_share or 0.0)
        parts = f"compute {split.probe - transfer:.3f}" + (f", transfer {transfer:.3f}" if transfer else "")
        parts += f", commit {split.commit:.3f}, wait {split.wait:.3f}"
        rows += [_main_figure(progress, progress.loss), *_completions(progress)]
        if not progress.hides_times:
            rows.append(("step", f"{split.total:.3f} s: {parts}" + (f"; {speed:,.0f} tokens/s" if speed else "")))
        rows.append(("exchanged", exchanged(progress)))
    rows += batch_facts(progress)
    rows += time_facts(progress)
    rows += waiting_facts(progress)
    rows += transfer_facts(progress)
    for label, (reward, text) in zip(("best answer", "worst answer"), progress.answers, strict=False):
        rows.append((label, f"{reward:.3f}  {_printable(text):.100}"))
    if progress.metrics_url:
        rows.append(("page", progress.page_url))
        rows.append(("metrics", progress.metrics_url))
    return rows


def _main_figure(progress: Progress, loss: float) -> tuple[str, str]:
    """Return the name and the value of the last step's loss. A private run has none, and shows what it has spent."""
    if progress.epsilon is not None:
        return "epsilon", f"{progress.epsilon:g} spent"
    return progress.metric.name, f"{progress.metric.value(loss):.4f}"


def _completions(progress: Progress) -> list[tuple[str, str]]:
    """Return the rows on the last step's completions, if the task has any."""
    columns = progress.completions
    means = by_function(columns)
    rows = [("functions", ", ".join(f"{name} {mean:.3f}" for name, mean in means.items()))] if len(means) > 1 else []
    known = [text.format(columns[name]) for name, text in _OF_COMPLETIONS.items() if name in columns]
    return [*rows, ("completions", ", ".join(known))] if known else rows


def _printable(text: str) -> str:
    """Return a model's text in one line, without what would control the terminal."""
    return "".join(filter(str.isprintable, " ".join(text.split())))


def exchanged(progress: Progress) -> str:
    """Return the bytes between replicas and inside them, and what data-parallel training would have sent."""
    own = progress.sent + progress.received
    gradients = 2 * progress.trainable * progress.replica_steps
    inside = {"weights": progress.gathered, "activations": progress.activations}
    if moved := " and ".join(f"{size(total)} of {what}" for what, total in inside.items() if total):
        saved = f" (data-parallel training: {size(gradients)})" if gradients > own else ""
        return f"{size(own)} between replicas{saved}, and {moved} inside them"
    return size(own) + (f"; data-parallel training would send {size(gradients)}" if gradients > own else "")


def chart(points: Sequence[tuple[float, float]], width: int) -> list[str]:
    """Draw the training loss or reward so far as lines of text, with the highest and the lowest value."""
    if len(points) < 2:
        return []
    values = [value for _, value in points]
    low = min(values)
    high = max(values)
    count = width - _LABEL_WIDTH
    columns = [values[column * len(values) // count] for column in range(count)]
    shares = [(value - low) / ((high - low) or 1) for value in columns]
    heights = [1 + round(share * (8 * _CHART_HEIGHT - 1)) for share in shares]  # in eighths of a line, at least one
    rows = [
        "".join(" ▁▂▃▄▅▆▇█"[min(8, max(0, height - 8 * row))] for height in heights)
        for row in reversed(range(_CHART_HEIGHT))
    ]
    labels = [f"{high:.4f}", *[""] * (_CHART_HEIGHT - 2), f"{low:.4f}"]
    return [f"{label} ".rjust(_LABEL_WIDTH) + row for label, row in zip(labels, rows, strict=True)]


def _replicas(status: RunStatus) -> Table:
    more = len(status.replicas) - _MAX_REPLICAS
    caption = f"and {more} more" if more > 0 else None
    table = Table(box=None, caption=caption, caption_justify="left", pad_edge=False)
    for column in ("replica", "state", "for", "passes", "step", "doing", "process", "machine"):
        table.add_column(column, no_wrap=True)
    for replica in status.replicas[:_MAX_REPLICAS]:
        step = "-" if replica.step is None else str(replica.step)
        processes = ", ".join(map(str, replica.pids)) or "-"
        machine = ", ".join(replica.hosts) if len(replica.hosts) > 1 else replica.host or replica.node[:8]
        state = "silent" if replica.is_silent else "stuck" if replica.stuck_in else replica.state
        share = "-" if replica.pass_share is None else f"{replica.pass_share:.1%}"
        cells = replica.name, state, clock(replica.seconds), share, step, replica.item or "-", processes, machine
        table.add_row(*map(Text, cells))
    return table


def show_status(status: RunStatus, as_json: bool) -> None:
    """Print where a run is, and what its replicas do."""
    if as_json:
        print(to_json(status))
    else:
        console = plain_console()
        console.print(view(status, console.width))


def show_starting(run: str, as_json: bool) -> None:
    """Print the status of a run that has no coordinator yet."""
    print(to_json({"run": run, "state": "starting"}) if as_json else f"{run}: starting")
