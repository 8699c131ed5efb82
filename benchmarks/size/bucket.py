"""What it costs to keep a run in a bucket: SeaweedFS on this machine, behind a proxy that delays each request.

    python -m benchmarks.size.bucket step      # time and requests of a step with AdamW, whose passes sleep for 2 s
    python -m benchmarks.size.bucket length    # status, resume, list and verify of long runs
    python -m benchmarks.size.bucket resume    # a resume for one step after 100, in the bucket and in a folder in turn

Long runs are one real step, commits that change no weight, and a snapshot at the end. So the store is measured, and not
the replay. They reach the bucket by `zoray copy`.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.support.common import sized, small_run
from benchmarks.support.figures import Figure, compared, paired, record
from launch.results.copy import copy
from tests.support.bucket import seaweed
from tests.support.bucket.proxy import Proxy, Reply, Request, serving
from zoray.ledger.commits import make_commit
from zoray.run.folder import RunFolder

RUNS = f"s3://{seaweed.BUCKET}/benchmark"
STEPS = sized(16, 3)
WARM_STEPS = sized(4, 1)
PAIRS = sized(3, 1)
LENGTHS = sized((10_000, 100_000), (20, 200))

SLOW_LOSS = """
import time
from zoray.step.gradients.losses import Likelihood

class Slow(Likelihood):
    def compute(self, forward, batch):
        time.sleep(2.0)
        return super().compute(forward, batch)
"""


class Cost(NamedTuple):
    """Of a command. `mebibytes` is the peak memory of its own process and of its largest coordinator together."""

    seconds: float
    requests: int
    mebibytes: float


def delayed(request: Request) -> Reply:
    """Reply 100 ms after a request has arrived."""
    due = time.monotonic() + 0.1
    reply = request.forward()
    time.sleep(max(0.0, due - time.monotonic()))
    return reply


def zoray(proxy: Proxy, *words: str) -> Cost:
    """Run a command against the slow bucket."""
    proxy.rule = delayed
    proxy.requests.clear()
    began = time.monotonic()
    own = 0
    coordinator = 0
    process = psutil.Popen([sys.executable, "-m", "zoray", *words], stdout=subprocess.DEVNULL)
    while words[0] != "train" and process.poll() is None:
        with suppress(psutil.Error):
            own = max(own, process.memory_info().rss)
            for child in process.children(recursive=True):
                if child.name().startswith("ray::Coord"):
                    coordinator = max(coordinator, child.memory_info().rss)
        time.sleep(0.1)
    assert process.wait() == 0, words
    proxy.rule = Request.forward
    return Cost(time.monotonic() - began, len(proxy.requests), (own + coordinator) / 2**20)


def step(proxy: Proxy, work: Path) -> list[Figure]:
    """Compare steps in a folder and in the bucket."""
    (work / "slow.py").write_text(SLOW_LOSS)
    keys = [*small_run(work), f"max_steps={STEPS}", "optimizer=adamw", "per_pass_batch_size=1"]
    keys += ["trainable={lora: {r: 76, target_modules: all-linear}}", "loss=slow:Slow", f"task.functions_dir={work}"]

    def train(runs: str, replicas: int) -> float:
        size = [f"replicas={replicas}", f"batch_size={replicas}"]
        zoray(proxy, "train", *keys, *size, f"output_dir={runs}", f"run_name={replicas}")
        times = [row["time"] for row in RunFolder.at(runs, str(replicas)).rows("steps")][WARM_STEPS:]
        return (times[-1] - times[0]) / (len(times) - 1)

    def requests() -> float:
        commits = [index for index, line in enumerate(proxy.requests) if line.startswith("PUT") and "/slots/" in line]
        return (commits[-1] - commits[WARM_STEPS]) / (len(commits) - 1 - WARM_STEPS)

    in_folder = train(str(work), 1)
    in_bucket = train(RUNS, 1)
    of_one = requests()
    train(RUNS, 3)
    of_three = requests()
    kilobytes = (work / "1" / "ledger" / "commits.bin").stat().st_size / STEPS / 1000
    return [Figure("step", **compared(in_bucket, in_folder), commit_kb=kilobytes, requests=[of_one, of_three])]


def one_step(proxy: Proxy, work: Path) -> RunFolder:
    """Train a run of one step in a folder."""
    keys = ["method=curvature", "max_steps=1", "save_steps=1", "replicas=1", "lr_scheduler_type=constant"]
    zoray(proxy, "train", *small_run(work), *keys, f"output_dir={work}", "run_name=short")
    return RunFolder(work / "short")


def lengthened(short: RunFolder, steps: int, address: str) -> str:
    """Make a long run beside a short one, named by its steps. Copy it to an address in the bucket, and return that."""
    long = RunFolder(shutil.copytree(short.path, short.path.with_name(str(steps))))
    row = short.last("steps")
    with short.store.open_ledger() as ledger:
        (commit,) = ledger.commits()
    with (long.ledger / "commits.bin").open("ab") as commits, (long.path / "metrics/steps.jsonl").open("a") as table:
        for number in range(1, steps):
            loss = 1.0 if number == steps - 1 else math.nan  # a run ends after a few steps without a loss
            zeros = bytes(len(commit.coefficients))
            commit = make_commit(number, 0.0, 1.0, loss, zeros, commit.hash, commit.method_state)
            commits.write(commit.encode())
            table.write(json.dumps({**row, "step": number}) + "\n")
    long.append("digests", {**short.last("digests"), "step": steps})
    (long.snapshots / "step-1").rename(long.snapshots / f"step-{steps}")
    copy(long.address, address, "runs")
    return address


def length(proxy: Proxy, work: Path) -> list[Figure]:
    """Compare commands on runs of 10,000 and 100,000 steps."""
    short_run = one_step(proxy, work)
    runs = {steps: lengthened(short_run, steps, f"{RUNS}/{steps}/run") for steps in LENGTHS}
    status = zoray(proxy, "status", runs[LENGTHS[-1]]).requests
    costs = {
        "list": [zoray(proxy, "list", "--output-dir", f"{RUNS}/{steps}") for steps in LENGTHS],
        "verify": [zoray(proxy, "verify", runs[steps]) for steps in LENGTHS],
        "resume": [zoray(proxy, "resume", run, f"max_steps={steps + 1}") for steps, run in runs.items()],
    }
    figures = [Figure("status", requests=status)]
    for verb, (short, long) in costs.items():
        figures.append(Figure(verb, ours=long.seconds, baseline=short.seconds, mib=[long.mebibytes, short.mebibytes]))
    return figures


def resume(proxy: Proxy, work: Path) -> list[Figure]:
    """Compare whole commands that add one step to the same run, in the bucket and in a folder."""
    address = lengthened(one_step(proxy, work), 100, f"{RUNS}/resumed/run")
    in_bucket = []
    in_folder = []
    for steps in range(101, 101 + PAIRS):
        in_bucket.append(zoray(proxy, "resume", address, f"max_steps={steps}"))
        in_folder.append(zoray(proxy, "resume", str(work / "100"), f"max_steps={steps}"))
    ours = [cost.seconds for cost in in_bucket]
    baseline = [cost.seconds for cost in in_folder]
    return [Figure("resume-folder", **paired(ours, baseline), requests=max(cost.requests for cost in in_bucket))]


def main() -> None:
    """Measure the parts that are named, and record their figures."""
    parts = {"step": step, "length": length, "resume": resume}
    with seaweed.server() as port, serving(Proxy(port)) as proxy, tempfile.TemporaryDirectory() as work:
        os.environ.update(seaweed.environment(proxy.server_port), ZORAY_CACHE=f"{work}/cache")
        for name in sys.argv[1:] or parts:
            Path(work, name).mkdir()
            record(__file__, parts[name](proxy, Path(work, name)))


if __name__ == "__main__":
    main()
