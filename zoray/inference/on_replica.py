"""The engine on a replica that is training, whose weights may be sharded or streamed. It changes nothing of it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from zoray.generation.cache import token_bytes
from zoray.inference.engine import Engine
from zoray.inference.network import Placement
from zoray.ledger.header import Header
from zoray.model.replica import Replica
from zoray.schema import RunConfig
from zoray.shards.sweeps import Sweeps
from zoray.system.devices import merges


@contextmanager
def engine_on(
    replica: Replica, tokenizer: Any, config: RunConfig, header: Header, device: str, rows: int, length: int
) -> Iterator[Engine]:
    """Yield an engine with the replica's present weights. All of the replica's processes must enter the block.

    Shards gather the whole model if it fits, and each can then generate on its own. If not, `engine.network.processes`
    has all of them: they must ask for the same completions, because they run each forward together.

    Args:
        rows, length: The most completions that are generated at a time, and their most tokens with the prompt.
    """
    memory = replica.memory
    gathered = sum(getattr(parameter, "ds_numel", 0) for parameter in replica.model.parameters())
    merged = 4 * gathered if merges(gathered, config.dtype == "float32") else 0  # bytes of `Network`'s copies
    cached = rows * length * token_bytes(replica.model, torch.device(device))
    with memory.forwards(), memory.whole(cached + merged) as gathers_nothing:
        is_whole = gathers_nothing and not memory.runs_jointly  # a shard of a pipeline has only some blocks

        def engine(processes: Sweeps) -> Engine:
            placement = Placement(torch.device(device), is_whole, processes, rows * length)
            return Engine(replica.model, tokenizer, config, header, placement)

        together = engine(memory)
        # transformers' loop, which the engine falls back to, keeps shards in step even if each has all weights.
        if is_whole and memory.size > 1 and not memory.total(int(not together.decoder.packs(length))):
            alone = engine(Sweeps())
            alone.network.packed_length = together.network.packed_length  # finding it takes all processes
            together = alone
        yield together
