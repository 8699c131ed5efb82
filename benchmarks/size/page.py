"""A run's page, and its dashboards. It needs Chromium, and fetches Debian's Prometheus if there is none.

    python -m benchmarks.size.page            # the parts `large` and `live`: under three minutes on an idle machine
    python -m benchmarks.size.page picture    # writes docs/page.png; needs `python configs/quickstart/prepare.py`

`live` trains configs/zero3.yaml with the small model of the tests, whose short steps show a page's cost best.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

import psutil

from benchmarks.support.commands import rows
from benchmarks.support.common import ROOT, sized, small_run
from benchmarks.support.dashboards import empty_panels
from benchmarks.support.figures import Figure, record, repeated
from benchmarks.support.raylets import Job
from launch.control import Run
from launch.watching.page_server import serving
from launch.watching.pages import Pages
from tests.support import prometheus
from tests.support.browser import chromium, opened
from zoray.run.folder import RunFolder, table_name
from zoray.run_file.load import load

STEPS = sized(100_000, 3000)
REPLICAS = 256
PAGES = 5
ROUNDS = sized(7, 2)
UPDATE_SECONDS = sized(2.0, 0.2)

_COLUMNS = (
    "learning_rate gradient_rms gradient_noise step_factor nonfinite directions seconds probe_seconds commit_seconds "
    "wait_seconds tokens gain signal_share examples useful_seconds replica_seconds goodput waiting"
)


def write_large_run(folder: Path) -> None:
    """Write the tables of a made-up run with steps of a second. Each of its replicas is lost and replaced once."""
    path, *keys = small_run(folder)
    keys += ["find_rate=true", f"output_dir={folder}", "run_name=large", f"max_steps={STEPS}"]
    run = RunFolder.create(load(Path(path), keys), "")
    noise = random.Random(0)
    others = {name: noise.random() for name in _COLUMNS.split()} | {"batch_size": 1024, "passes": REPLICAS}
    lines = []
    for step in range(STEPS):
        row = {"step": step, "time": step, "loss": 1 + math.exp(-5 * step / STEPS) + noise.gauss(0, 0.05)}
        totals = {"sent": step << 16, "received": step << 12, "gathered": step << 34}
        speed = {"replicas": REPLICAS, "examples_per_second": noise.gauss(1024, 9)}
        lines.append(json.dumps(row | totals | speed | others) + "\n")
        if step % 100 == 0:
            scores = {"standard_error": noise.random() / 50, "accuracy": 0.7 / row["loss"]}
            run.append("evaluations", row | scores | {"count": 1, "loss_sum": row["loss"], "part_losses": [0.0] * 8})
    run.store.append(table_name("steps"), "".join(lines))
    events = [{"time": 0, "event": "start"}]
    for number, lost in enumerate(sorted(noise.sample(range(1000, STEPS - 1000), REPLICAS))):
        events.append({"time": lost, "event": "lost", "replica": f"r{number}", "reason": "its machine has died"})
        for name, began in ((f"r{number}", 0), (f"r{REPLICAS + number}", lost)):
            place = {"replica": name, "hosts": [f"large-raycluster-workers-{name}-{shard}" for shard in range(2)]}
            events += [{"time": began, "event": "started", **place}, {"time": began + 300, "event": "joined", **place}]
    for event in sorted(events, key=lambda event: event["time"]):
        run.append("events", {"step": event["time"], **event})
    run.write_state({"state": "done", "text": "all steps are done"})


def large(folder: Path) -> Iterator[Figure]:
    """Open a large run, each time with a server that has read nothing and a browser that has cached nothing."""
    write_large_run(folder)
    times = []
    with chromium() as browser:
        for _ in range(sized(5, 1)):
            with serving(Pages(str(folder)).load) as url, opened(browser, f"{url}?run=large") as page:
                painted = "new Promise(done => requestAnimationFrame(() => setTimeout(() => done(performance.now()))))"
                times.append(page.evaluate(painted) / 1000)
                assert page.locator("#lanes .bars .point").count() == 4 * REPLICAS
                size = len(_get(f"{url}page.json?run=large")) / 1000
    yield Figure("large", **repeated(times), update_kb=size)


def live(folder: Path) -> Iterator[Figure]:
    """Time steps with and without pages, and then ask a Prometheus for the dashboards' open panels.

    The pages' requests are sent without a browser, which a user would not run on the replicas' CPUs.
    """
    reviews = [{"sentence": f"film {row} is {('dull', 'fine')[row % 2]}", "label": row % 2} for row in range(160)]
    for name, part in (("train", reviews[:128]), ("eval", reviews[128:])):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part))
    keys = [f"model={ROOT}/tests/model", f"task.train={folder}/train.jsonl", f"task.eval={folder}/eval.jsonl"]
    keys += ["task.max_length=64", "max_steps=100000", "eval_steps=100000"]
    job = Job(folder, "live", [str(ROOT / "configs" / "zero3.yaml"), *keys])
    with ExitStack() as cleanup:
        cleanup.callback(job.process.terminate)
        job.go_on(5)
        url = Run(str(job.path)).status().progress.page_url
        pairs = [[_step_seconds(job, url, pages) for pages in (PAGES, 0)] for _ in range(ROUNDS)]
        entry = {"job_name": "zoray", "static_configs": [{"targets": [urlsplit(url).netloc]}]}
        api = cleanup.enter_context(prometheus.scraping(folder, [entry]))
        job.until(lambda: api.now("changes(zoray_committed_steps[1m]) >= 2"))
        empty = [title for title in empty_panels(api, "live", "1m") if "GPU" not in title and "Stuck" not in title]
        job.stop()
    ratios = [watched / alone for watched, alone in pairs]
    error = statistics.stdev(ratios) / math.sqrt(ROUNDS)
    step_ms = 1000 * statistics.median(alone for _, alone in pairs)
    yield Figure("live", ratio=statistics.mean(ratios), error=error, step_ms=step_ms, empty_panels=empty or "none")


def _step_seconds(job: Job, url: str, pages: int) -> float:
    """Return the mean time from commit to commit, during two updates of each page."""

    def watch(page: int) -> None:
        for pause in (UPDATE_SECONDS * page / pages, UPDATE_SECONDS):
            time.sleep(pause)
            _get(f"{url}page.json")

    first = rows(job.path)[-1]
    with ThreadPoolExecutor(PAGES) as threads:
        watching = threads.map(watch, range(pages))
        time.sleep(2 * UPDATE_SECONDS)
        list(watching)
    job.until(lambda: job.step > first["step"] + 1)
    last = rows(job.path)[-1]
    return (last["time"] - first["time"]) / (last["step"] - first["step"])


def _get(url: str) -> bytes:
    with build_opener(ProxyHandler({})).open(url, timeout=60) as reply:
        return reply.read()


def picture(folder: Path) -> Iterator[Figure]:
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
    return iter(())


def main() -> None:
    """Run the parts that the command line names."""
    parts = {"large": large, "live": live, "picture": picture}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=parts)
    part = parser.parse_args().part
    measured = []
    for name in [part] if part else ["large", "live"]:
        with tempfile.TemporaryDirectory() as folder:
            measured += parts[name](Path(folder))
    if measured:
        record(__file__, measured)


if __name__ == "__main__":
    main()
