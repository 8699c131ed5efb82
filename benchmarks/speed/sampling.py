"""What a sampled token costs.

    python -m benchmarks.speed.sampling

Times are those of tokens 16 to 23 behind prompts of 40 tokens, in groups of 8 rows, on all cores. Operations and waits
are counted on the tests' imitated device, with the same model.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import torch

from benchmarks.support.common import MODEL, ROOT, seconds
from benchmarks.support.figures import Figure, paired, record
from benchmarks.support.long_work import write_run
from tests.support.local_run import LocalRun
from zoray._core.config.load import load
from zoray._core.rollouts.row_cache import RowCache
from zoray._core.system.cpus import physical_cores
from zoray._core.system.devices import keep_freed_memory

PROMPT = 40
EARLIER = 16
TOKENS = 8
PAIRS = 3


def token_seconds(run: LocalRun, rows: int, merged: bool = True) -> float:
    """Return the time of one token of all rows."""
    runner = run.worker.recipe.estimator.set_up(run.replica.prepared_runner)
    prompts = [[*range(100, 99 + PROMPT), 200 + row // 8] for row in range(rows)]
    cache = RowCache(run.model, prompts, EARLIER + TOKENS, torch.device("cpu"))
    tokens = {row: 300 + row for row in range(rows)}
    with runner.inference():
        cache.read_prompts()
        with runner.merged(is_whole=True) if merged else nullcontext():
            return median([seconds(lambda: cache.read(tokens)) for _ in range(EARLIER + TOKENS)][EARLIER:])


def timed_figures(run: LocalRun) -> list[Figure]:
    """Time each variant in turn."""
    times = [(token_seconds(run, 8), token_seconds(run, 8, merged=False), token_seconds(run, 64)) for _ in range(PAIRS)]
    few, unmerged, many = map(list, zip(*times, strict=True))
    return [Figure("rows", **paired(many, few)), Figure("merged", **paired(few, unmerged))]


def counted_figures(folder: Path) -> list[Figure]:
    """Sample on the imitated device. In 16 bits, as on a GPU, nothing is merged."""
    keys = ["run_name=tokens", "task.max_new_tokens=5", "dtype=bfloat16"]
    run_file = write_run("completions", folder, MODEL, keys)
    subprocess.run([sys.executable, "-m", "tests.support.programs.imitated_device", run_file], cwd=ROOT, check=True)
    tokens = torch.load(run_file.with_suffix(".pt"))["tokens"]
    waits, operations, uploaded = (max(token[name] for token in tokens) for name in ("waits", "operations", "uploaded"))
    return [Figure("device", synchronizations=waits, operations=operations, uploaded_bytes=uploaded)]


def main() -> None:
    """Measure, and record the figures."""
    torch.set_num_threads(physical_cores())
    keep_freed_memory()
    with TemporaryDirectory() as name:
        folder = Path(name)
        figures = timed_figures(LocalRun(load(write_run("completions", folder, MODEL)))) + counted_figures(folder)
    record(__file__, figures)


if __name__ == "__main__":
    main()
