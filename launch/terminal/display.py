"""Keeps a run on the screen while it goes on: a live view on a terminal, and lines elsewhere."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from actors.metrics.status import Progress, RunStatus
from actors.storage.run_log import LogLine, LogReader
from launch.terminal.console import clock, plain_console
from launch.terminal.view import line, view
from zoray.plurals import in_steps
from zoray.run.folder import RunFolder
from zoray.system.progress import LINE_SECONDS, phase_of

_LINE_INTERVAL = 10.0
"""Seconds between two lines about the steps, if the output is not a terminal."""

_LOG_LINES = 4
"""Number of recent log lines under the live view."""

_KEPT_WARNINGS = 100


class Display:
    """Shows a run while the block lasts.

    A terminal has a live view, and warnings above it. Elsewhere there is a line for everything that happens, and one
    about the steps every 10 seconds. Any other phase has a line when it begins, and then at most one in 30 seconds.

    Args:
        folder: The run. For one on another machine, a function that returns the new lines of its log.
        follows_log: Whether to show the lines of the run's log. In a bucket, reading them takes requests.
    """

    def __init__(
        self, folder: RunFolder | Callable[[], list[LogLine]], console: Console | None = None, follows_log: bool = True
    ) -> None:
        self.console = console or plain_console()
        self.console.soft_wrap = not self.console.is_terminal  # a live view must know how many lines it has
        self._live = Live(console=self.console, transient=True) if self.console.is_terminal else None
        self._new_lines: Callable[[], list[LogLine]] = list
        if follows_log:
            self._new_lines = folder if callable(folder) else LogReader(folder).new_lines
        self._recent = deque(self._new_lines(), maxlen=_LOG_LINES)
        self._warnings = deque[str](maxlen=_KEPT_WARNINGS)
        self._last_news = ""
        self._last_step: int | None = None
        self._last_step_news = ""
        self._next_line_at = 0.0
        self._phase: str | None = None
        self._phase_began = 0.0
        self._next_reminder = 0.0

    def __enter__(self) -> Display:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *error: object) -> None:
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
        for logged in self._new_lines():
            is_the_end = status.text is not None and status.text in logged.text  # the outcome tells that
            if logged.level == "WARNING":
                self._warn(logged.text)
            elif self._live is None and not is_the_end and not self._is_shown_as_phase(logged.text, status.progress):
                self.console.print(logged.text)
            self._recent.append(logged)
        if self._live is not None:
            log = [Text(logged.text, "dim") for logged in self._recent]
            self._live.update(Group(view(status, self.console.width), *log))
        elif status.text is None:
            self._print_progress(status)

    def show_warnings(self) -> None:
        """Show the warnings that came after the last status."""
        for logged in self._new_lines():
            if logged.level == "WARNING":
                self._warn(logged.text)

    def _warn(self, text: str) -> None:
        """Print a warning, unless it is a recent one. Each new coordinator repeats those about the run's settings."""
        if text not in self._warnings:
            self._warnings.append(text)
            self.console.print(f"warning: {text}")

    def _is_shown_as_phase(self, logged: str, progress: Progress) -> bool:
        """Return whether a line of the log is a replica's progress in a phase that gets lines of its own."""
        return phase_of(logged.partition(": ")[2]) in (self._phase, phase_of(progress.activity))

    def _print_progress(self, status: RunStatus) -> None:
        phase = phase_of(status.progress.activity)
        if phase != self._phase:
            self._phase = phase
            self._phase_began = time.monotonic()
            self._next_line_at = 0.0
        if phase == "training":
            self._print_step(status)
        else:
            self._print_phase(status.progress)

    def _print_phase(self, progress: Progress) -> None:
        """Print a line if one is due. Without news that is ever more seldom: a run may wait for machines for hours."""
        now = time.monotonic()
        seconds = now - self._phase_began
        if now < self._next_line_at:
            return
        text = line(progress)
        if progress.loss is not None:  # an evaluation or a snapshot comes many times
            text = f"after {in_steps(progress.step)}: {text}"
        if text != self._last_news:
            self.console.print(text)
        elif now >= self._next_reminder and not progress.hides_times:
            self.console.print(f"{text} (for {clock(seconds)})")
        else:
            return
        self._last_news = text
        self._next_line_at = now + LINE_SECONDS
        self._next_reminder = now + seconds / 4

    def _print_step(self, status: RunStatus) -> None:
        """Print a line if one is due. A step's figures come once; after them, only missing replicas are news."""
        text = line(status.progress)
        news = text
        step = status.progress.step if text.startswith("step ") else None
        if step is not None:
            active = status.count("active")
            replicas = f"{active} of {status.target} replicas" if active < status.target else ""
            news = f"after {in_steps(step)}: {replicas}"
            if step == self._last_step:
                text = news if replicas else ""
            elif replicas:
                text += f"  {replicas}"
        if text and news != self._last_step_news and time.monotonic() >= self._next_line_at:
            self.console.print(text)
            self._last_step = step
            self._last_step_news = news
            self._last_news = ""
            self._next_line_at = time.monotonic() + _LINE_INTERVAL
