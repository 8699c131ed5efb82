"""Trains a quantized model in a given weight store."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import nn

from tests.support.configs import with_traits
from tests.support.local_run import run_steps
from tests.support.run_builder import write_config
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.schema.replica_keys import LoadCheckKeys
from zoray.schema.traits import Trait
from zoray.step.loading.check import Reference
from zoray.step.loading.load import MakeMemory, load_placed, make_batches, make_replica
from zoray.step.loading.task import load_task
from zoray.step.pacing.pace import Pacing
from zoray.step.recipe import make_recipe
from zoray.step.step import Committer, Worker


def quantized_config(
    folder: Path, base: Path, bits: int = 4, optimizer: str = "adamw", traits: Sequence[Trait] = (), **keys: Any
) -> RunConfig:
    keys = {"quantization": {"bits": bits}} | keys | ({"optimizer": "adamw"} if optimizer == "adamw" else {})
    lora = {"lora": {"r": 2, "target_modules": "all-linear"}}
    return with_traits(load(write_config(folder, base=str(base), trainable=lora, max_steps=2, **keys)), *traits)


def trained(config: RunConfig, model: nn.Module, memory: MakeMemory, reference: Reference | None = None) -> list[Any]:
    """Return a replica's header and base digest, and the hash of each commit with the digest after it."""
    task = load_task(config, load_tokenizer(config))
    replica = make_replica(config, model, b"", task.objective, memory)
    worker = Worker(make_recipe(config), replica, make_batches(config, task, model, config.device))
    header = worker.prepare()
    worker.follow(header)
    results = [header, replica.base_digest()]
    if reference is not None:
        reference.check(replica)
    for update in run_steps([worker], Committer(worker.recipe), Pacing.of(config), config.rate_at):
        results.append((update.commit.hash, replica.digest()))
    assert results[-1][1] != results[-2][1]
    return results


def checked_and_trained(config: RunConfig) -> list[Any]:
    reference = Reference(LoadCheckKeys.of(config), load_tokenizer(config), "cpu")
    return trained(config, *load_placed(config, reference=reference), reference)
