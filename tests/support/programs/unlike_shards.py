"""Takes one of two unlike shards through runs, and saves what came out beside each run file.

    python -m tests.support.programs.unlike_shards RANK RENDEZVOUS RUN_FILE...

The test gives rank 1 other kernels. Here it also gets almost no free memory. Other kernels change a verdict only by
chance, so its hidden states also depend on the shape of the batch, except in a run named `kernels-only`.
"""

import os
import sys
from pathlib import Path
from unittest.mock import patch

import torch
from torch import distributed

from tests.support.replica_life import live
from zoray.data.tasks.reward import Reward
from zoray.run_file.load import load
from zoray.shards.process_group import Shards, join_process_group


def require_the_same_collectives():
    """End at once if the ranks call different collectives. They would wait for each other for half an hour."""
    group = distributed.new_group()
    all_gather = distributed.all_gather

    def checked(number, collective):
        def call(*args, **kwargs):
            own = torch.tensor([number, sum(getattr(first, "nbytes", 0) for first in args[:1])])
            both = [torch.empty_like(own) for _ in range(2)]
            all_gather(both, own, group)
            if not torch.equal(*both):
                raise KeyboardInterrupt(f"only this rank calls this {collective.__name__}")  # no self-check catches it
            return collective(*args, **kwargs)

        return call

    for number, name in enumerate(("all_reduce", "broadcast", "all_gather_object")):
        setattr(distributed, name, checked(number, getattr(distributed, name)))


def require_the_same_samples():
    """Compare the completions that calibrate adapters. Their lengths decide how many forwards the shards divide."""
    sample = Reward.gradient_batches

    def checked(*args):
        batches = sample(*args)
        one, other = Shards().from_all([batch["input_ids"].tolist() for batch, _ in batches])
        assert one == other
        return batches

    Reward.gradient_batches = checked


def round_badly(model):
    def scaled(module, inputs, hidden):
        rows, width, _ = hidden.shape
        return hidden * (1 + rows / 50 + 1 / width)

    *_, last_norm = (module for module in model.modules() if type(module).__name__.endswith("Norm"))
    last_norm.register_forward_hook(scaled)


def main(rank, rendezvous, paths):
    os.environ["DS_ACCELERATOR"] = "cpu"
    join_process_group(rendezvous, rank, 2, accelerator=False)
    require_the_same_collectives()
    require_the_same_samples()
    if rank:
        patch("zoray.shards.zero3.free_bytes", lambda device: 1000).start()
    for path in paths:
        config = load(path)
        on_loaded = round_badly if rank and config.run_name != "kernels-only" else lambda model: None
        result = live(config, path.parent / "snapshots", rank, on_loaded)
        torch.save({**result, "kernels": torch.backends.cpu.get_cpu_capability()}, path.with_suffix(f".{rank}.pt"))
    print("done", flush=True)
    os._exit(0)  # the threads of torch and DeepSpeed do not always end with the interpreter


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], map(Path, sys.argv[3:]))
