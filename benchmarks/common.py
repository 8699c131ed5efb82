"""What all benchmarks share: timing, memory, and writing a section of RESULTS.md."""

from __future__ import annotations

import json
import os
import platform
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from importlib.metadata import version
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "RESULTS.md"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LARGER_MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"

_OUTPUTS = ("benchmarks/RESULTS.md", "benchmarks/learning.jsonl", "docs/*.svg", "docs/*.png")
"""What benchmarks write. A change of these does not make a commit dirty."""

_TABLE_HEAD = ["| figure | measured | target | |", "|---|---|---|---|"]
_VERDICTS = {True: "met", False: "**missed**", None: ""}


@dataclass(frozen=True)
class Row:
    """One figure: what was measured, its value with spread, its target, and whether it is met (None: no target)."""

    figure: str
    value: str
    target: str
    met: bool | None


@dataclass(frozen=True)
class Ratio:
    """Times of A and B, measured alternately, in seconds."""

    a: list[float]
    b: list[float]

    @property
    def ratios(self) -> list[float]:
        """A / B, pair by pair."""
        return [a / b for a, b in zip(self.a, self.b, strict=True)]

    @property
    def median(self) -> float:
        """Median of the pairs' ratios."""
        return statistics.median(self.ratios)

    def __str__(self) -> str:
        times = f"{statistics.median(self.a) * 1e3:,.0f} ms / {statistics.median(self.b) * 1e3:,.0f} ms"
        return f"{spread(self.ratios, digits=2)}; {times}"


def spread(values: list[float], digits: int = 3) -> str:
    """The median, then the smallest and the largest if there are several."""
    median = f"{statistics.median(values):.{digits}f}"
    if len(values) == 1:
        return median
    return f"{median} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def seconds(work: Callable[[], Any]) -> float:
    """Wall time of one call."""
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def cpu_seconds(work: Callable[[], Any]) -> float:
    """CPU time of one call. Other work on the machine changes it less than wall time."""
    started = time.process_time()
    work()
    return time.process_time() - started


def reset_peak_memory() -> None:
    """Start the peak of this process's resident memory anew: loading a model also maps its file."""
    Path("/proc/self/clear_refs").write_text("5")


def peak_memory() -> float:
    """The peak of this process's resident memory, in MiB."""
    match = re.search(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert match is not None
    return int(match[1]) / 1024


def small_run(folder: Path) -> list[str]:
    """Arguments of `zoray train` for a run with short steps. Its data are written into the folder."""
    from pydoc_data.topics import topics

    data = folder / "small.jsonl"
    data.write_text("".join(json.dumps({"text": text}) + "\n" for text in topics.values()))
    return [str(Path(__file__).with_name("small.yaml")), f"task.train={data}"]


def opt_125m() -> Any:
    """A randomly initialized OPT of 125M parameters, in float32."""
    import torch
    from transformers import OPTConfig, OPTForCausalLM

    torch.manual_seed(0)
    config = OPTConfig(
        vocab_size=50272,
        hidden_size=768,
        num_hidden_layers=12,
        ffn_dim=3072,
        num_attention_heads=12,
        max_position_embeddings=2048,
        word_embed_proj_dim=768,
    )
    return OPTForCausalLM(config).eval()


def cpu_name() -> str:
    """The model of this machine's CPU."""
    names = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return names[0] if names else platform.machine()


def machine() -> str:
    """CPU, cores and versions."""
    packages = ", ".join(f"{name} {version(name)}" for name in ("torch", "transformers", "numpy", "ray"))
    return f"{cpu_name()}, {os.cpu_count()} cores; Python {platform.python_version()}, {packages}"


def commit() -> str:
    """The commit that is measured, with `-dirty` if tracked files other than results have changed."""
    name = _git("rev-parse", "--short", "HEAD") or "unknown"
    changes = _git("status", "--porcelain", "--untracked-files=no", "--", ".", *(f":!{path}" for path in _OUTPUTS))
    return f"{name}-dirty" if changes else name


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], capture_output=True, text=True, cwd=ROOT).stdout.strip()


def table(rows: list[Row], kept: dict[str, str] | None = None) -> str:
    """Return rows as a table in Markdown. They replace the `kept` lines of the same figures."""
    lines = {row.figure: f"| {row.figure} | {row.value} | {row.target} | {_VERDICTS[row.met]} |" for row in rows}
    return "\n".join([*_TABLE_HEAD, *((kept or {}) | lines).values()])


def write_section(
    key: str,
    title: str,
    command: str,
    rows: list[Row],
    origin: str | None = None,
    *,
    add: bool = False,
    options: bool = True,
) -> None:
    """Replace one section of RESULTS.md, and print it.

    Args:
        key: name of the section's markers in the page.
        command: what ran.
        origin: the machine, if it was not this one.
        add: keep the section's rows of other figures. Those of another commit get its name.
        options: append this process's arguments to the command; never with `add`.
    """
    if options and not add:
        command = " ".join([command, *(Path(argument).name for argument in sys.argv[1:])])
    page = RESULTS.read_text()
    old = re.search(rf"<!-- {key} -->.*?<!-- /{key} -->\n", page, re.DOTALL)
    measured_at = commit()
    kept = _kept_rows(old[0], measured_at) if add and old else {}
    paragraphs = [
        f"## {title}",
        f"`{command}`, {date.today()}, commit {measured_at}",
        origin or machine(),
        table(rows, kept),
    ]
    section = f"<!-- {key} -->\n" + "\n\n".join(paragraphs) + f"\n<!-- /{key} -->\n"
    print(section)
    if old:
        RESULTS.write_text(page.replace(old[0], section))
    else:
        RESULTS.write_text(f"{page}\n{section}")


def _kept_rows(section: str, measured_at: str) -> dict[str, str]:
    """The lines of a section's table by their figure, each with its commit if that is not `measured_at`."""
    match = re.search(r", commit (\S+)", section)
    assert match is not None
    lines = {}
    for line in section.splitlines():
        if not line.startswith("| ") or line in _TABLE_HEAD:
            continue
        figure, value, rest = line.removeprefix("| ").split(" | ", 2)
        if match[1] != measured_at and "; commit " not in value:
            value += f"; commit {match[1]}"
        lines[figure] = f"| {figure} | {value} | {rest}"
    return lines
