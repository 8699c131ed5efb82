"""What all benchmarks share: timing, memory, and the names of the machine and the commit."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
SUPPORT = ROOT / "benchmarks" / "support"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LARGER_MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"

_OUTPUTS = ("benchmarks/*.md", "benchmarks/*.json", "benchmarks/*.jsonl", "docs/*.svg", "docs/*.png")
"""What benchmarks write. A change of these does not make a commit dirty."""

TINY_MARK = "tiny-benchmarks"
IS_TINY = (ROOT / TINY_MARK).exists()
"""Whether this is the copy of the checkout in which tests/benchmarks runs the scripts."""


def sized[T](real: T, tiny: T) -> T:
    """Return a size of the real measurement, or the one with which the tests only show that its script runs."""
    return tiny if IS_TINY else real


FEW_STEPS: list[str] = sized([], ["max_steps=2"])
"""Overrides that shorten a run at the tiny size."""

ALL_HELD_OUT = "task.score_trained_rows=true"
"""Scores a data set's whole published split. 10 of TREC's 500 rows, and 9 of polite's 200, have a training prompt."""


def write_rows(path: Path, rows: Iterable[Mapping[str, object]]) -> None:
    """Write a JSONL file, and make its folder."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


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


@contextmanager
def sampled_load() -> Iterator[list[float]]:
    """Yield a list that gets the machine's load average every five seconds, until the block ends."""
    loads = [os.getloadavg()[0]]
    ended = threading.Event()

    def sample() -> None:
        while not ended.wait(5.0):
            loads.append(os.getloadavg()[0])

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield loads
    finally:
        ended.set()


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


def cpu_name() -> str:
    """The model of this machine's CPU. Virtual machines give one name to many, so it says if that lacks AVX-512."""
    info = Path("/proc/cpuinfo").read_text()
    names = re.findall(r"model name\s*: (.*)", info)
    return names[0] + ("" if "avx512f" in info else " AVX2") if names else platform.machine()


def versions() -> str:
    """The versions of Python and of the main libraries."""
    packages = ", ".join(f"{name} {version(name)}" for name in ("torch", "transformers", "numpy", "ray"))
    return f"Python {platform.python_version()}, {packages}"


def machine() -> str:
    """CPU, cores and versions."""
    return f"{cpu_name()}, {os.cpu_count()} cores; {versions()}"


def commit() -> str:
    """The commit that is measured, with `-dirty` if tracked files other than results have changed."""
    name = _git("rev-parse", "--short", "HEAD") or "unknown"
    changes = _git("status", "--porcelain", "--untracked-files=no", "--", ".", *(f":!{path}" for path in _OUTPUTS))
    return f"{name}-dirty" if changes else name


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], capture_output=True, text=True, cwd=ROOT).stdout.strip()
