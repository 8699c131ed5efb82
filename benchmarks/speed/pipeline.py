"""What a pipeline of two shards costs the thread that computes, and how well backward passes fill it.

    python -m benchmarks.speed.pipeline [send] [simulated] [real]

Two processes of one thread connect over gloo on loopback, without Ray.

- send: the time for which a call that sends 64 MiB holds its thread, with 16 distinct rows of bfloat16. The baseline
  is gloo's `send` of the same tensor. The time until the receiver has a tensor of its own is recorded too.
- real: eight passes of `adamw` on SmolLM2-135M, each of 2 rows of about 60 tokens. The baseline is two whole replicas,
  with four passes each. It needs two idle cores.
- simulated: the same on a tiny model of 16 blocks. Each block and the head sleep in their forward, and again in their
  backward pass, in proportion to their weights. So it measures the cuts and the schedule, and needs little CPU time.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import distributed

from actors.protocol.messages import Item
from actors.replica.actor import ReplicaActor
from benchmarks.support.common import MODEL, sampled_load, seconds, sized
from benchmarks.support.figures import Figure, paired, record
from benchmarks.support.host_works import save_llama
from zoray.schema import RunConfig
from zoray.shards.blocks import transformer_blocks
from zoray.shards.pipeline.channel import Channel
from zoray.shards.process_group import Rendezvous, join_process_group
from zoray.step.records import Kind

MESSAGE = (16, 512, 4096)
MESSAGES = sized(15, 1)
PASSES = 8
STEPS = sized(3, 1)
WEIGHT_SECONDS = sized(2e-7, 1e-8)
"""Sleep for each weight: 30 ms for a block."""

Times = dict[str, list[float]]


def in_turn(works: Mapping[str, Callable[[int], object]], rounds: int) -> tuple[Times, Times]:
    """Return the wall times of each work in both processes, and what it has returned. One more round warms up."""
    walls: Times = {name: [] for name in works}
    values: dict[str, list[Any]] = {name: [] for name in works}
    for number in range(1 + rounds):
        for name, work in works.items():
            distributed.barrier()
            started = time.perf_counter()
            value = work(number)
            distributed.barrier()
            if number:
                walls[name].append(time.perf_counter() - started)
                values[name].append(value)
    return walls, values


def send(_: Path) -> list[Figure]:
    """Time messages from rank 0 to rank 1."""
    rank = distributed.get_rank()
    hidden = torch.randn(MESSAGE).bfloat16()
    channel = Channel(distributed.group.WORLD, hidden.device)

    def own(_: int) -> float:
        with channel.in_background([1 - rank]):
            return seconds(partial(channel.receive, 0) if rank else partial(channel.send, 1, hidden))

    def plain(_: int) -> float:
        return seconds(partial(distributed.recv if rank else distributed.send, hidden, 1 - rank))

    arrival, in_call = in_turn({"own": own, "plain": plain}, MESSAGES)
    return [Figure("send", **paired(*in_call.values())), Figure("arrival", **paired(*arrival.values()))]


def slow_down(module: Any, like: Any) -> None:
    """Let a module sleep after its forward and before its backward pass, for as long as another would compute."""
    pause = WEIGHT_SECONDS * sum(weight.numel() for weight in like.parameters())

    def sleep(_: object, __: object, output: torch.Tensor) -> None:
        time.sleep(pause)
        if output.requires_grad:
            output.register_hook(lambda _: time.sleep(pause))

    module.register_forward_hook(sleep)


def passes(name: str, folder: Path) -> list[Figure]:
    """Time the passes of a step. Neither side uses gradient checkpointing."""
    rank = distributed.get_rank()
    task = {"kind": "causal_lm", "train": str(folder / "rows.jsonl"), "max_length": 64 if name == "real" else 8}
    keys = {"model": MODEL if name == "real" else str(folder), "task": task, "optimizer": "adamw", "max_steps": 100}
    sizes = {"batch_size": 2 * PASSES, "per_pass_batch_size": 2, "threads_per_replica": 1, "learning_rate": 1e-3}

    def prepared(kind: str, shards: int) -> Callable[[int], object]:
        memory = {"memory": {"kind": kind, "shards": shards}, "gradient_checkpointing": False}
        actor = ReplicaActor()
        actor.load("r0", RunConfig.model_validate(keys | sizes | memory), str(folder / "snapshots"), rank % shards)
        actor.join(actor.handshake().header, bytes(32), {})
        replica = actor.checked.worker.replica
        for block in transformer_blocks(replica.model) if name == "simulated" else ():
            if replica.memory.owner_of(block) in (None, rank):
                slow_down(block, block)
        if name == "simulated" and replica.memory.has_results:
            model: Any = replica.model
            slow_down(model.get_decoder().norm, model.get_output_embeddings())
        parts = range(PASSES) if shards > 1 else range(rank, PASSES, 2)
        return lambda step: actor.joined.run_items([Item(Kind.PASS, step, part) for part in parts], 0.0, None)

    with sampled_load() as loads:
        times, _ = in_turn({"pipeline": prepared("pipeline", 2), "resident": prepared("resident", 1)}, STEPS)
    return [Figure(name, **paired(*times.values()), load=fmean(loads))]


PARTS: dict[str, Callable[[Path], list[Figure]]] = {
    "send": send,
    "simulated": partial(passes, "simulated"),
    "real": partial(passes, "real"),
}


def as_rank(address: str, parts: list[str], folder: Path, rank: int) -> list[Figure]:
    """Join the other process, and measure."""
    torch.set_num_threads(1)
    join_process_group(address, rank, 2, accelerator=False)
    return [figure for part in parts for figure in PARTS[part](folder)]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(PARTS))
    parts = parser.parse_args().parts
    rendezvous = Rendezvous("127.0.0.1")
    with TemporaryDirectory() as name, ProcessPoolExecutor(2, get_context("spawn")) as processes:
        folder = Path(name)
        save_llama(folder, 16, 128)
        rows = (json.dumps({"text": f"{number} is a number. " * 20}) + "\n" for number in range(200))
        (folder / "rows.jsonl").write_text("".join(rows))
        figures, _ = processes.map(partial(as_rank, rendezvous.address, parts, folder), range(2))
    record(__file__, figures)


if __name__ == "__main__":
    main()
