"""Takes one shard through runs with `memory.max_tokens`, and saves what came out beside each run file.

    python -m tests.support.programs.split_passes RANK RENDEZVOUS RUN_FILE...

In a run named `cramped`, rank 1 has almost no free memory, so fewer of its passes share a sweep.
"""

import os
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import torch

from actors.replica.joined import JoinedReplica
from tests.support.programs.unlike_shards import require_the_same_collectives
from tests.support.replica_life import live
from zoray.run_file.load import load
from zoray.shards.process_group import join_process_group


def outcome(config, folder, rank=0):
    """Return what `live` does, the most tokens of a forward in a pass or an evaluation, and the passes' statistics."""
    sizes = []
    statistics = {}
    run_items = JoinedReplica.run_items

    def watched(joined, items, *arguments):
        embeddings = joined._model.get_input_embeddings()
        with embeddings.register_forward_pre_hook(lambda _, inputs: sizes.append(inputs[0].numel())):
            results = run_items(joined, items, *arguments)
        for item, result in zip(items, results, strict=True):
            if getattr(result, "statistics", ()):
                statistics[item.step, item.part] = repr(result.statistics)
        return results

    with patch.object(JoinedReplica, "run_items", watched):
        result = live(config, folder / f"snapshots-{config.memory.kind}-{config.memory.max_tokens}", rank)
    return {**result, "most_tokens": max(sizes, default=0), "forwards": len(sizes), "statistics": statistics}


def main(rank, rendezvous, paths):
    os.environ["DS_ACCELERATOR"] = "cpu"
    memory = load(paths[0]).memory
    join_process_group(rendezvous, rank, memory.shards, accelerator=False)
    if memory.kind == "zero3":
        require_the_same_collectives()
    for path in paths:
        print(path, flush=True)
        config = load(path)
        is_cramped = rank and config.run_name == "cramped"
        with patch("zoray.shards.zero3.free_bytes", lambda device: 1000) if is_cramped else nullcontext():
            torch.save(outcome(config, path.parent, rank), path.with_suffix(f".{rank}.pt"))
    print("done", flush=True)
    os._exit(0)  # the threads of torch and DeepSpeed do not always end with the interpreter


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], list(map(Path, sys.argv[3:])))
