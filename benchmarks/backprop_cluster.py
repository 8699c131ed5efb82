"""What `estimator: backprop` costs the cluster: python -m benchmarks.backprop_cluster DATA [--parts ...].

- coordinator: its CPU time for a step of 256 passes, from the replies' bytes to the commit on disk.
- network: bytes on this machine's interfaces in a step of two replicas on a real Ray, with all of Ray's own.
  Beside it, those of one gloo all-reduce of float32 gradients between two processes, as DDP makes in each step.
- resume: `zoray resume` of a run with 100,000 steps of `optimizer: adamw`, beside one with 100. It needs 1 GB of disk.

DATA is that of benchmarks.learning. Nothing else should use the network meanwhile.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np
import psutil
import torch
from torch import distributed

from benchmarks.commands import rows, start, zoray
from benchmarks.common import Row, seconds, small_run, write_section
from benchmarks.learning_tasks import configure
from launch._internal.results.stored import open_run, restore
from zoray import Ledger, Muon
from zoray._core.config.load import dump
from zoray._core.ledger.commits import make_commit
from zoray._core.protocol.messages import AppendCommit, Assign, CommitDurable, Item, Kind, ReplicaReady, Reply
from zoray._core.protocol.opening import initial_state
from zoray._core.protocol.state import Settings
from zoray._core.protocol.state_machine import transition
from zoray._core.protocol.wire import decode_reply, encode_reply, encode_request
from zoray._core.recipe import plain_recipe
from zoray._core.records import PassResult, PassSketches
from zoray._core.step import Committer
from zoray.compat._snapshots import save

PASSES = 256

MATRICES = 210
RANK = 17
"""At 64 KB, SmolLM2-135M has a sketch of 17 x 17 for each of its 210 matrices."""

GRADIENTS = {"LoRA, r = 8": 2_442_240, "all weights": 134_515_008}
"""Trained parameters of SmolLM2-135M."""

LONG = 100_000
"""Steps of the long run that is resumed."""


def coordinator_rows(data: Path) -> Iterator[Row]:
    """The state machine, the wire format and the ledger, with one replica that has its replies ready."""
    rng = np.random.default_rng(0)
    replies = []
    for _ in range(PASSES):
        slopes = rng.integers(-127, 128, MATRICES * RANK**2, np.int8).tobytes()
        sketches = PassSketches(4, rng.random(MATRICES, np.float32).tobytes(), slopes)
        replies.append(encode_reply(Reply("r0", Item(Kind.PASS, 0), PassResult((), 0.0, 1.0, sketches=sketches))))
    recipe = plain_recipe(Muon(), PASSES, 64_000).for_ledger({"sketches": [[RANK, RANK, 0.01]] * MATRICES})
    steps = 21
    times = []
    with TemporaryDirectory() as folder, Ledger.create(folder, {}) as ledger:
        state = initial_state(Settings(steps + 1, Committer(recipe), lambda step: 0.01), 0, ledger.head)
        events = [ReplicaReady("r0", 0)]
        started = time.process_time()
        while ledger.next_step < steps:
            state, actions = transition(state, events.pop(), 0.0)
            for action in actions:
                if isinstance(action, Assign):
                    (item,) = action.items
                    encode_request(item, ledger.records(action.commits_from, item.step))
                    events.append(decode_reply("r0", item, replies[item.part]))
                elif isinstance(action, AppendCommit):
                    ledger.append(action.commit)
                    events.append(CommitDurable(action.commit.step))
                    times.append(time.process_time() - started)
                    started = time.process_time()
    typical = 1e3 * median(times)
    text = f"{typical:.0f} ms ({1e3 * min(times):.0f} to {1e3 * max(times):.0f})"
    figure = f"coordinator's CPU time per step, {PASSES} passes of 64 KB, without Ray"
    yield Row(figure, text, "≤ 50 ms", typical <= 50)


def sent() -> int:
    """Bytes that all interfaces of this machine have sent. Loopback counts each byte once."""
    return int(psutil.net_io_counters().bytes_sent)


def network_rows(data: Path) -> Iterator[Row]:
    """Steps of TREC on the real model, after the first ones."""
    first, last = 3, 9
    config = configure(data, "trec", ["estimator=backprop", f"max_steps={last + 1}", "task.eval=null", "run_name=net"])
    with TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "run.yaml").write_text(dump(config))
        run = folder / "runs" / "net"
        training = start(folder, "train", "run.yaml")
        counts: dict[int, int] = {}  # bytes sent, by the number of steps when that was first seen
        while training.poll() is None:
            counts.setdefault(len(rows(run)), sent())
            time.sleep(0.05)
        assert training.returncode == 0, (folder / "output.txt").read_text()
        steps = rows(run)
    own = [steps[end - 1]["sent"] + steps[end - 1]["received"] for end in (first, last)]
    on_wire = (counts[last] - counts[first]) / (last - first)
    text = f"{on_wire / 1e6:.2f} MB, of which Zoray's messages are {(own[1] - own[0]) / (last - first) / 1e6:.2f} MB"
    yield Row("bytes on the interface per step, 2 replicas, 4 passes", text, "reported", None)
    for trained, count in GRADIENTS.items():
        with TemporaryDirectory() as name:
            torch.multiprocessing.spawn(all_reduce, (name, count), nprocs=2)
            size = int(Path(name, "bytes").read_text())
        text = f"{size / 1e6:,.1f} MB, {size / on_wire:,.0f} times as many"
        yield Row(f"the same for DDP's all-reduce, {trained}", text, "reported", None)


def all_reduce(rank: int, folder: str, count: int) -> None:
    """One of two processes; the first writes down the bytes of an all-reduce."""
    distributed.init_process_group("gloo", f"file://{folder}/world", rank=rank, world_size=2)
    gradient = torch.ones(count)
    distributed.barrier()
    before = sent()
    distributed.barrier()
    distributed.all_reduce(gradient)
    distributed.barrier()
    if rank == 0:
        Path(folder, "bytes").write_text(str(sent() - before))


def lengthen(run: Path, steps: int) -> None:
    """Fill a run's ledger and tables with steps that move no weight, and give it a snapshot 50 steps before the end."""
    folder, config, ledger = open_run(str(run), "")
    replica = restore(folder, config, ledger)
    row = folder.last("steps")
    (commit,) = ledger.commits(ledger.next_step - 1)
    previous = ledger.head
    with ledger.path.open("ab") as records, (run / "metrics" / "steps.jsonl").open("a") as table:
        for step in range(ledger.next_step, steps):
            commit = make_commit(step, 0.0, 1.0, commit.loss, (), previous, [step + 1], slopes=commit.slopes)
            records.write(commit.encode())
            table.write(json.dumps({**row, "step": step}) + "\n")
            previous = commit.hash
    replica.step = steps - 50
    folder.append("digests", {"step": replica.step, "digest": f"{save(folder.snapshots_of(config), replica):016x}"})


def resume_rows(data: Path) -> Iterator[Row]:
    """From the command to the end of one more step, which a replica must join for."""
    keys = ["optimizer=adamw", "lr_scheduler_type=constant", "max_steps=1", "replicas=1"]
    times = {}
    with TemporaryDirectory() as name:
        folder = Path(name)
        for steps in (100, LONG):
            assert zoray("train", *small_run(folder), *keys, f"run_name=r{steps}", folder=folder).returncode == 0
            run = folder / "runs" / f"r{steps}"
            lengthen(run, steps)
            times[steps] = seconds(lambda: zoray("resume", str(run), f"max_steps={steps + 1}", folder=folder))  # noqa: B023
            assert rows(run)[-1]["step"] == steps
        size = (run / "ledger" / "commits.bin").stat().st_size
    text = f"{times[LONG] / times[100]:.2f}; {times[LONG]:.0f} s / {times[100]:.0f} s"
    figure = (
        f"`zoray resume` and one step of `adamw`, tiny model, after {LONG:,} steps ({size / 1e9:.1f} GB) / after 100"
    )
    yield Row(figure, text, "reported", None)


def main() -> None:
    """Write the section `backprop-cluster` of RESULTS.md."""
    parts = {"coordinator": coordinator_rows, "network": network_rows, "resume": resume_rows}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--parts", nargs="*", choices=parts, default=list(parts))
    args = parser.parse_args()
    measured = [row for part in args.parts for row in parts[part](args.data)]
    command = "python -m benchmarks.backprop_cluster DATA"
    write_section("backprop-cluster", "Backward passes on a cluster", command, measured, add=True)


if __name__ == "__main__":
    main()
