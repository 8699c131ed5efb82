"""ZeRO-3 shards beside whole replicas and beside transformers' Trainer.

    python -m benchmarks.spsa.shards DATA [PART ...]

DATA is the folder of data sets. Every process has one thread, and the commands run one after the other.

- speed: `calibrated` on SST-2, five steps and two evaluations of 64 rows, on two resident replicas and on two shards,
  twice in turn. The first step overlaps an evaluation, and does not count.
- ledgers: the same run also with one shard, with four, and streamed. It implies `speed`.
- memory: one step of SPSA on SmolLM2-1.7B, resident and on two shards. The peak includes the loading.
- trainer: steps of LoRA with AdamW on 8 rows of E2E. The first two steps of each side do not count.

A step of SPSA takes one broadcast for each block and shard, and each shard waits for the slower one at every block.
The Trainer keeps the whole model for its backward pass, while Zoray's shards hold two blocks.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import psutil

from benchmarks.support.commands import start
from benchmarks.support.common import LARGER_MODEL, MODEL, ROOT, sized
from benchmarks.support.figures import Figure, compared, record
from benchmarks.support.whole_command import read_e2e, write_data
from tests.support.ports import free_ports
from zoray.run.folder import RunFolder

TWO_SHARDS = {"kind": "zero3", "shards": 2}
PAIRS = sized(2, 1)
TRAINER_STEPS = sized(8, 3)
WARM_UP = 2

TRAINER_SETTINGS = {
    "DeepSpeed's defaults": {},
    "gathering by blocks": {"leaf_module": {"classes": ["LlamaDecoderLayer"]}},
}
"""Keys of `zero_optimization`. Both go without checkpointing, and keep the whole model for the backward pass."""


class Ran(NamedTuple):
    """A command's run, its wall time, and its largest process's peak of MiB with mapped files and without."""

    folder: RunFolder
    seconds: float
    peak: float
    private_peak: float

    @property
    def steps(self) -> list[float]:
        """Return the seconds of each step."""
        return [row["seconds"] for row in self.folder.rows("steps")]

    @property
    def ledger(self) -> bytes:
        """Return the header and the commits."""
        return b"".join(path.read_bytes() for path in sorted((self.folder.path / "ledger").iterdir()))


def train(work: Path, name: str, **keys: Any) -> Ran:
    """Run `zoray train`, with an empty cache of tokens."""
    (work / "run.yaml").write_text(json.dumps({"model": MODEL, "replicas": 1, "threads_per_replica": 1, **keys}))
    os.environ["ZORAY_CACHE"] = str(work / f"cache-{name}")
    started = time.perf_counter()
    process = start(work, "train", "run.yaml", f"run_name={name}")
    peaks = {"VmHWM": 0.0, "RssAnon": 0.0}
    while process.poll() is None:
        with suppress(psutil.Error, OSError):  # one has ended meanwhile
            for child in psutil.Process(process.pid).children(recursive=True):
                status = Path(f"/proc/{child.pid}/status").read_text()
                for field, kib in re.findall(r"(VmHWM|RssAnon):\s+(\d+) kB", status):
                    peaks[field] = max(peaks[field], int(kib) / 1024)
        with suppress(subprocess.TimeoutExpired):
            process.wait(1)
    if process.returncode:
        raise ChildProcessError((work / "output.txt").read_text())
    return Ran(RunFolder(work / "runs" / name), time.perf_counter() - started, *peaks.values())


def sst2(data: Path) -> dict[str, Any]:
    """Return the keys of `calibrated` on SST-2 with label words. All kinds of `memory` get passes of one size."""
    task = {
        "kind": "classification",
        "train": str(data / "sst2" / "train.jsonl"),
        "eval": str(data / "sst2" / "validation.jsonl"),
        "prompt": "{sentence} It was",
        "label_words": {0: "terrible", 1: "great"},
    }
    keys = {"task": task, "estimator": "spsa", "trainable": "calibrated", "directions_per_pass": 8}
    return keys | {"max_steps": 5, "max_eval_samples": 64}


def speed(work: Path, data: Path, with_ledgers: bool) -> list[Figure]:
    """Time two shards beside two resident replicas, and compare the ledgers."""
    sharded: list[Ran] = []
    resident: list[Ran] = []
    for number in range(PAIRS):
        sharded.append(train(work, f"sharded-{number}", **sst2(data), memory=TWO_SHARDS))
        resident.append(train(work, f"resident-{number}", **sst2(data), replicas=2))
    steps = [[seconds for ran in side for seconds in ran.steps[1:]] for side in (sharded, resident)]
    commands = [statistics.mean(ran.seconds for ran in side) for side in (sharded, resident)]
    figures = [
        Figure("step", **compared(*map(statistics.median, steps)), means=[statistics.mean(side) for side in steps]),
        Figure("command", **compared(*commands)),
    ]
    if with_ledgers:
        stores = {"one": {"kind": "zero3"}, "four": {"kind": "zero3", "shards": 4}, "streamed": {"kind": "streamed"}}
        others = [train(work, name, **sst2(data), memory=store) for name, store in stores.items()]
        count = len({ran.ledger for ran in (*resident, *sharded, *others)})
        figures.append(Figure("ledgers", ledgers="identical" if count == 1 else "different"))
    return figures


def memory(work: Path, data: Path) -> list[Figure]:
    """Compare the peaks of a shard and of a resident replica."""
    keys = sst2(data) | {"model": LARGER_MODEL, "max_steps": 1, "max_eval_samples": 4, "directions": 16}
    keys["trainable"] = {"calibrated": {"examples": 8}}
    sharded = train(work, "large-sharded", **keys, memory=TWO_SHARDS)
    resident = train(work, "large-resident", **keys, threads_per_replica=2)
    return [
        Figure(
            "memory",
            **compared(sharded.peak, resident.peak),
            ours_private=sharded.private_peak,
            baseline_private=resident.private_peak,
        )
    ]


def trainer(work: Path, data: Path) -> list[Figure]:
    """Time LoRA on two shards beside the Trainer's fastest setting. Both read the same 8 rows in each step."""
    write_data(work, read_e2e(data / "e2e" / "train.jsonl")[:8], [])
    keys = {"task": {"train": "train.jsonl"}, "optimizer": "adamw", "batch_size": 8, "max_steps": TRAINER_STEPS}
    ours = train(work, "lora", **keys, per_pass_batch_size=4, memory=TWO_SHARDS)
    keeping = train(work, "lora-kept", **keys, per_pass_batch_size=4, memory=TWO_SHARDS, gradient_checkpointing=False)
    assert keeping.ledger == ours.ledger
    lora = ours.folder.config().trainable.lora
    adapter = {"r": lora.r, "lora_alpha": lora.lora_alpha, "target_modules": lora.target_modules}
    theirs, setting = min((trainer_step(work, adapter, zero), name) for name, zero in TRAINER_SETTINGS.items())
    checkpointed, kept = (statistics.median(ran.steps[WARM_UP:]) for ran in (ours, keeping))
    return [Figure("trainer", **compared(kept, theirs), checkpointed=checkpointed, setting=setting)]


def trainer_step(work: Path, adapter: dict[str, Any], zero: dict[str, Any]) -> float:
    """Return the median seconds of a step of `benchmarks.support.zero3_peer` in two processes."""
    arguments = [MODEL, work, str(TRAINER_STEPS), json.dumps(adapter), json.dumps(zero)]
    launcher = [
        "torch.distributed.run",
        "--nproc-per-node=2",
        "--master-addr=127.0.0.1",
        f"--master-port={free_ports(1)[0]}",
    ]
    variables = {"DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    # With these, glibc reuses freed memory, which spares the Trainer page faults.
    variables["GLIBC_TUNABLES"] = "glibc.malloc.mmap_threshold=33554432:glibc.malloc.trim_threshold=99999999999"
    command = [sys.executable, "-m", *launcher, "-m", "benchmarks.support.zero3_peer", *arguments]
    subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=True)
    seconds = json.loads((work / "seconds.json").read_text())
    print(zero, seconds)
    return statistics.median(seconds[WARM_UP:])


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=lambda path: Path(path).resolve())
    parser.add_argument("parts", nargs="*", default=["ledgers", "memory", "trainer"])
    args = parser.parse_args()
    parts = {
        "speed": lambda work, data: speed(work, data, with_ledgers=False),
        "ledgers": lambda work, data: speed(work, data, with_ledgers=True),
        "memory": memory,
        "trainer": trainer,
    }
    for part in args.parts:
        with TemporaryDirectory() as work:
            record(__file__, parts[part](Path(work), args.data))


if __name__ == "__main__":
    main()
