"""Trains a run with the weight store that it names.

As a program it is one of two shards: `python -m tests.support.programs.stored_quantized RANK ADDRESS RUN_FILE...` saves
what each run gave beside its file.
"""

from __future__ import annotations

import io
import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch
from weakref import WeakSet

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from tests.support.local_run import run_steps
from zoray.errors import ModelError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.schema.replica_keys import LoadCheckKeys
from zoray.shards.process_group import join_process_group
from zoray.shards.zero3 import Zero3
from zoray.step.loading.check import Reference
from zoray.step.loading.load import load_placed, make_batches, make_replica
from zoray.step.loading.task import load_task
from zoray.step.pacing.pace import Pacing
from zoray.step.recipe import make_recipe
from zoray.step.step import Committer, Worker


@contextmanager
def counting_bytes() -> Iterator[list[int]]:
    """Yield the bytes of all parameters and their parts, whenever one is added. Pages of a file are no process's."""
    modules: WeakSet[nn.Module] = WeakSet()
    counts: list[int] = []

    def count(module: nn.Module, name: str, new: nn.Parameter) -> None:
        modules.add(module)
        if new.is_meta:
            return
        tensors = [new, *(p for owner in modules for p in owner._parameters.values() if p is not None)]
        tensors += [tensor.ds_tensor for tensor in tensors if hasattr(tensor, "ds_tensor")]
        storages = {tensor.untyped_storage() for tensor in tensors if not tensor.is_meta}
        counts.append(sum(storage.nbytes() for storage in storages if storage.resizable()))

    with register_module_parameter_registration_hook(count):
        yield counts


def train(config: RunConfig) -> dict[str, Any]:
    """Return the `bits` of the base model and of each step, and the parameters' bytes: at the `peak`, and `whole`."""
    tokenizer = load_tokenizer(config)
    task = load_task(config, tokenizer)
    reference = Reference(LoadCheckKeys.of(config), tokenizer, "cpu")
    with counting_bytes() as counts:
        model, memory = load_placed(config, num_labels=task.num_labels, reference=reference)
    whole = sum(parameter.nbytes for parameter in model.parameters())
    of_blocks = {name: p for name, p in model.named_parameters() if ".layers." in name and "lora_" not in name}
    matrices = [name for name, parameter in of_blocks.items() if parameter.dim() > 1]  # a partitioned one is flat
    replica = make_replica(config, model, b"", task.objective, memory)
    worker = Worker(make_recipe(config), replica, make_batches(config, task, model))
    worker.follow(worker.prepare())
    bits: list[Any] = [replica.base_digest()]
    reference.check(replica)
    for update in run_steps([worker], Committer(worker.recipe), Pacing.of(config), config.rate_at):
        bits.append((update.commit.hash, replica.digest()))
    return {"bits": bits, "peak": max(counts), "whole": whole, "whole matrices": matrices}


@contextmanager
def overwriting(store_class: Any, is_faulty: bool = True) -> Iterator[None]:
    """Plant a fault: a store clears the matrices that it has held, although autograd still reads them."""
    held = store_class.held

    @contextmanager
    def faulty(store: Any, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        with held(store, parameters):
            originals = {p: p.data for p in parameters if p.dim() > 1 and is_faulty and torch.is_grad_enabled()}
            for parameter, values in originals.items():
                parameter.data = values.clone()
            try:
                yield
            finally:
                for parameter, values in originals.items():
                    parameter.data.zero_()
                    parameter.data = values

    with patch.object(store_class, "held", faulty):
        yield


def main(rank: str, address: str, *files: str) -> None:
    join_process_group(address, int(rank), 2, accelerator=False)
    for file in map(Path, files):
        config = load(file)
        log = io.StringIO()
        logging.getLogger("zoray").addHandler(logging.StreamHandler(log))
        try:
            with overwriting(Zero3, is_faulty=config.run_name == "faulty" and rank == "1"):
                result = train(config)
        except ModelError as error:
            result = {"error": str(error)}
        torch.save(result | {"log": log.getvalue()}, file.with_suffix(f".{rank}"))


if __name__ == "__main__":
    main(*sys.argv[1:])
