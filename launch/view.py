"""What a person sees of a run: a live display on a terminal, lines elsewhere."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from zoray.runs import RunFolder

if TYPE_CHECKING:
    from actors.status import Progress, ReplicaStatus, RunStatus

_LINE_SECONDS = 10.0
_REPLICAS, _LOG_LINES, _CHART_HEIGHT = 12, 4, 5


def plain_console(*, stderr: bool = False) -> Console:
    """A console that prints text as it is: no colours for numbers, no line breaks of its own."""
    console = Console(stderr=stderr, highlight=False, soft_wrap=True, markup=False)
    if not console.is_terminal:
        console.width = 200  # tables in a file or a pipe are not cut
    return console


class Display:
    """Shows a run while the block lasts.

    A terminal has a live view, and warnings above it. Elsewhere there is a line for everything that
    happens, and one about the progress every 10 seconds.
    """

    def __init__(self, folder: RunFolder, console: Console | None = None) -> None:
        self.console = console or plain_console()
        # A live view must know how many lines it has.
        self.console.soft_wrap = not self.console.is_terminal
        self._log, self._position = folder.log, 0
        self._live = Live(console=self.console, transient=True) if self.console.is_terminal else None
        self._recent = deque(self._new_log_lines(), maxlen=_LOG_LINES)
        self._doing, self._line, self._line_time = "", "", 0.0

    def __enter__(self) -> Display:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Remove the live view."""
        if self._live is not None:
            self._live.stop()

    def say(self, text: str) -> None:
        """Show what is being done before there is a coordinator to ask."""
        if self._live is not None:
            self._live.update(Text(text), refresh=True)
        else:
            self.console.print(text)

    def show(self, status: RunStatus) -> None:
        """Show where the run is."""
        for level, text in self._new_log_lines():
            if level == "WARNING":
                self.console.print(f"warning: {text}")
            elif self._live is None and status.text is None:
                self.console.print(text)
            self._recent.append((level, text))
        if self._live is not None:
            self._live.update(Group(view(status, self.console.width), *(Text(text, "dim") for _, text in self._recent)))
        elif status.text is None:
            self._print_line(status)

    def show_warnings(self) -> None:
        """Show the warnings that came after the last status."""
        for level, text in self._new_log_lines():
            if level == "WARNING":
                self.console.print(f"warning: {text}")

    def _print_line(self, status: RunStatus) -> None:
        text = line(status.progress)
        active = _count(status, "active")
        if text.startswith("step ") and active < status.target:
            text += f"  {active} of {status.target} replicas"
        doing = status.progress.activity.split()[0]
        due = doing != self._doing or time.monotonic() >= self._line_time + _LINE_SECONDS
        if text and text != self._line and due:
            self.console.print(text)
            self._doing, self._line, self._line_time = doing, text, time.monotonic()

    def _new_log_lines(self) -> list[tuple[str, str]]:
        """Level and text of each line that was added to the run's log since the last call."""
        try:
            with self._log.open("rb") as file:
                file.seek(self._position)
                whole = file.read().rpartition(b"\n")[0]
        except FileNotFoundError:
            return []
        self._position += len(whole) + bool(whole)
        # Date, time, level, text.
        found = (each.split(maxsplit=3) for each in whole.decode(errors="replace").splitlines())
        return [(words[2], words[3]) for words in found if len(words) == 4]


def line(progress: Progress) -> str:
    """The progress in one line; empty if there is nothing to say yet."""
    left = "" if progress.remaining is None else f"  {clock(progress.remaining)} left"
    if progress.activity != "training":
        return progress.activity + left * (progress.loss is None)
    if progress.loss is None:
        return left and f"first step{left}"
    where = f"step {progress.step}/{progress.max_steps}"
    return f"{where}  {progress.metric.text(progress.loss)}  {progress.split.total:.3g} s per step{left}"


def view(status: RunStatus, width: int) -> RenderableType:
    """Everything about a run in progress, for a terminal of so many columns."""
    from actors.status import describe_replicas  # not for the commands that only print text: it imports NumPy

    progress = status.progress
    doing = status.state if status.state == "stopping" else progress.activity
    grid = Table.grid(padding=(0, 2))
    grid.add_row(Text("progress", "dim"), ProgressBar(total=progress.max_steps, completed=progress.step, width=60))
    replicas = describe_replicas(status.target, _count(status, "active"), _count(status, "starting"))
    grid.add_row(Text("cluster", "dim"), Text(replicas))
    for label, value in facts(progress):
        grid.add_row(Text(label, "dim"), Text(value))
    curve = [(step, progress.metric.value(loss)) for step, loss in progress.curve]
    return Group(
        Text(f"{status.run}: {doing}, step {progress.step} of {progress.max_steps}", "bold"),
        grid,
        *(Text(row, "cyan", no_wrap=True) for row in chart(curve, min(width, 80))),
        _replicas(status),
    )


def facts(progress: Progress) -> list[tuple[str, str]]:
    """Label and value of everything that is known of a run's progress."""
    found = []
    if progress.remaining is not None:
        found.append(("time left", clock(progress.remaining)))
    if progress.last is not None:
        found.append(("held-out", progress.last.text(progress.metric)))
    if progress.loss is not None:
        split, speed = progress.split, progress.tokens_per_second
        parts = ", ".join(f"{part} {getattr(split, part):.3f}" for part in ("probe", "commit", "wait"))
        found += [
            (progress.metric.name, f"{progress.metric.value(progress.loss):.4f}"),
            ("step", f"{split.total:.3f} s: {parts}" + (f"; {speed:,.0f} tokens/s" if speed else "")),
            ("exchanged", exchanged(progress)),
        ]
    for label, (reward, text) in zip(("best answer", "worst answer"), progress.answers, strict=False):
        found.append((label, f"{reward:.3f}  {' '.join(text.split()):.100}"))
    if progress.metrics_url:
        found.append(("metrics", progress.metrics_url))
    return found


def exchanged(progress: Progress) -> str:
    """Bytes exchanged, and what data-parallel training would have sent for the same steps."""
    own, gradients = progress.sent + progress.received, 2 * progress.trainable * progress.replica_steps
    return size(own) + (f"; data-parallel training would send {size(gradients)}" if gradients > own else "")


def chart(points: Sequence[tuple[float, float]], width: int) -> list[str]:
    """The training loss or reward over the steps so far, as lines of text with the highest and the lowest value."""
    if len(points) < 2:
        return []
    values = [value for _, value in points]
    low, high = min(values), max(values)
    columns = [values[column * len(values) // (width - 10)] for column in range(width - 10)]
    # In eighths of a line, at least one.
    heights = [1 + round((value - low) / ((high - low) or 1) * (8 * _CHART_HEIGHT - 1)) for value in columns]
    rows = [
        "".join(" ▁▂▃▄▅▆▇█"[min(8, max(0, height - 8 * row))] for height in heights)
        for row in reversed(range(_CHART_HEIGHT))
    ]
    labels = [f"{high:.4f}", *[""] * (_CHART_HEIGHT - 2), f"{low:.4f}"]
    return [f"{label:>9} {row}" for label, row in zip(labels, rows, strict=True)]


def _count(status: RunStatus, state: str) -> int:
    return sum(replica.state == state for replica in status.replicas)


def _replicas(status: RunStatus) -> Table:
    more = len(status.replicas) - _REPLICAS
    caption = f"and {more} more" if more > 0 else None
    table = Table(box=None, caption=caption, caption_justify="left", pad_edge=False)
    for column in ("replica", "state", "for", "step", "doing", "process", "machine"):
        table.add_column(column, no_wrap=True)
    for replica in status.replicas[:_REPLICAS]:
        table.add_row(*map(Text, _replica(replica)))
    return table


def _replica(replica: ReplicaStatus) -> tuple[str, ...]:
    step = "-" if replica.step is None else str(replica.step)
    processes = ", ".join(map(str, replica.pids)) or "-"
    machine = replica.host or replica.node[:8]
    return replica.name, replica.state, clock(replica.seconds), step, replica.item or "-", processes, machine


def size(count: float) -> str:
    """Bytes for people."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} B" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} GiB"


def clock(seconds: float) -> str:
    """Hours, minutes and seconds."""
    return str(timedelta(seconds=round(seconds)))
