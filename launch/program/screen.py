"""Shows a run in a program: as a bar and a curve in a notebook, as a live view on a terminal, and else as lines."""

from __future__ import annotations

import html
import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from rich.console import Console
from rich.live import Live
from rich.text import Text

from actors.metrics.status import Progress, RunStatus, position
from launch.terminal.view import facts, line, view

_WIDTH = 560
_HEIGHT = 160
_MARGIN = 60
"""Pixels of the curve, and of the labels to its left."""

_FACTS_LEFT_OUT = ("exchanged", "goodput", "metrics", "scaling")


class Screen:
    """Passes text on to the program's output. Progress is part of that text."""

    def print(self, lines: str) -> None:
        """Show whole lines."""
        # `print` alone would end the run at a character that the locale lacks, and the stream is not ours to change.
        encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
        print(lines.encode(encoding, "backslashreplace").decode(encoding), end="", flush=True)

    def show(self, status: RunStatus) -> None:
        """Show where the run is."""


def draws_progress() -> bool:
    """Return whether `open_screen` shows the progress itself, so that it needs no lines about it."""
    return _in_notebook() or Console().is_terminal


@contextmanager
def open_screen() -> Iterator[Screen]:
    """Yield the screen that suits the program's output."""
    console = Console(highlight=False, markup=False)
    if _in_notebook():
        yield _Notebook()
    elif console.is_terminal:
        # Other threads keep their `sys.stdout`.
        with Live(console=console, transient=True, redirect_stdout=False, redirect_stderr=False) as live:
            yield _Terminal(live)
    else:
        yield Screen()


def _in_notebook() -> bool:
    return "IPython" in sys.modules and hasattr(sys.modules["IPython"].get_ipython(), "kernel")


class _Terminal(Screen):
    def __init__(self, live: Live) -> None:
        self._live = live

    def print(self, lines: str) -> None:
        self._live.console.print(Text(lines.removesuffix("\n")))

    def show(self, status: RunStatus) -> None:
        self._live.update(view(status, self._live.console.width))


class _Notebook(Screen):
    """One output of HTML that is replaced. It needs no widgets, and stays in the saved notebook."""

    def __init__(self) -> None:
        self._handle: Any = None
        self._shown = ""

    def show(self, status: RunStatus) -> None:
        from IPython.display import display

        page = as_html(status)
        output = {"text/html": page, "text/plain": f"{_title(status)}\n{line(status.progress)}"}
        if self._handle is None:
            self._handle = display(output, raw=True, display_id=True)
        elif page != self._shown:
            self._handle.update(output, raw=True)
        self._shown = page


def as_html(status: RunStatus) -> str:
    """Return a progress bar, the curve and the latest figures of a run."""
    progress = status.progress
    rows = "".join(
        f'<tr><th>{html.escape(label)}</th><td style="text-align:left">{html.escape(text)}</td></tr>'
        for label, text in facts(progress)
        if label not in _FACTS_LEFT_OUT
    )
    bar = f'<progress value="{progress.completed:g}" max="{progress.max_steps}" style="width:{_MARGIN + _WIDTH}px">'
    title = html.escape(_title(status))
    return f"<div><b>{title}</b><br>{bar}</progress><br>{_curve(progress)}<table>{rows}</table></div>"


def _title(status: RunStatus) -> str:
    progress = status.progress
    doing = progress.activity if status.state in ("starting", "running") else status.state
    return f"{status.run}: {doing}, step {position(progress.step, progress.done, progress.max_steps)}"


def _curve(progress: Progress) -> str:
    """Draw the training loss or reward as SVG, in the colors of the notebook's theme."""
    points = [(step, progress.metric.value(loss)) for step, loss in progress.curve if math.isfinite(loss)]
    if len(points) < 2:
        return ""
    low = min(value for _, value in points)
    high = max(value for _, value in points)
    first = points[0][0]
    last = points[-1][0]
    pixels = " ".join(
        f"{_MARGIN + _WIDTH * (step - first) / (last - first or 1):.0f},"
        f"{10 + _HEIGHT * (high - value) / (high - low or 1):.0f}"
        for step, value in points
    )
    labels = [
        (0, 14, "start", f"{high:.4f}"),
        (0, _HEIGHT // 2 + 14, "start", html.escape(progress.metric.name)),
        (0, _HEIGHT + 14, "start", f"{low:.4f}"),
        (_MARGIN, _HEIGHT + 30, "start", f"step {first:.0f}"),
        (_MARGIN + _WIDTH, _HEIGHT + 30, "end", f"step {last:.0f}"),
    ]
    texts = "".join(f'<text x="{x}" y="{y}" text-anchor="{anchor}">{text}</text>' for x, y, anchor, text in labels)
    return (
        f'<svg width="{_MARGIN + _WIDTH + 2}" height="{_HEIGHT + 36}" font-size="12" fill="currentColor">{texts}'
        f'<polyline points="{pixels}" fill="none" stroke="#1f77b4" stroke-width="2"/></svg>'
    )
