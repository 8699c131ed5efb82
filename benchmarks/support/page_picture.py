"""Take docs/page.png, the screenshot of a run's page: python -m benchmarks.support.page_picture.

It needs Chromium. Run `python configs/quickstart/prepare.py` first.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import psutil

from benchmarks.support.common import ROOT
from benchmarks.support.raylets import Job
from launch.control import Run
from tests.support.browser import chromium, opened


def picture(folder: Path) -> None:
    """Take a screenshot of a classifier's run that is scaled, and loses a replica and its coordinator."""
    data = ROOT / "configs" / "quickstart" / "data"
    keys = [f"task.train={data}/reviews.jsonl", f"task.eval={data}/reviews-eval.jsonl", "task.text_column=sentence"]
    keys += ["max_steps=180", "eval_steps=15", "max_eval_samples=256", "batch_size=24", "per_pass_batch_size=8"]
    keys += ["task.max_length=128", "grow=null", "replicas=1", "threads_per_replica=1"]
    job = Job(folder, "reviews", [str(ROOT / "launch" / "examples" / "classification.yaml"), *keys])
    events: dict[int, Callable[[], object]] = {
        12: lambda: Run(str(job.path)).scale(3),
        52: lambda: psutil.Process(job.active()[1].pids[0]).kill(),
        85: lambda: psutil.Process(job.coordinator).kill(),
        108: lambda: Run(str(job.path)).scale(2),
    }
    with ExitStack() as cleanup:
        cleanup.callback(job.process.terminate)
        for step, happen in events.items():
            job.go_on(step - job.step)
            happen()
        browser = cleanup.enter_context(chromium())
        job.go_on(123 - job.step)
        with opened(browser, Run(str(job.path)).status().progress.page_url, 1440, device_scale_factor=1.5) as page:
            page.screenshot(path=ROOT / "docs" / "page.png", full_page=True)
        job.stop()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        picture(Path(made))
