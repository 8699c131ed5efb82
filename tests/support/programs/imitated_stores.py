"""Takes a replica's process through runs on the imitated GPU, and saves what came out beside each run file.

    python -m tests.support.programs.imitated_stores RANK RENDEZVOUS RUN_FILE...

Two processes run it. They are the shards of the sharded runs, and divide the others. In a run named `wait_stream` or
`wait_event`, Zoray's calls of that method of a stream do nothing, and in one named `synchronize`, those of an event.
Other names are those of `replays.PLANTED`.
"""

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import torch

from tests.support import imitated_cuda
from tests.support.imitated_cuda.streams import Event, Stream, faults, tally
from tests.support.replays import PLANTED, counted_tokens
from tests.support.replica_life import live
from zoray.run_file.load import load
from zoray.shards.process_group import join_process_group


def main(rank, rendezvous, paths):
    imitated_cuda.install()
    join_process_group(rendezvous, rank, 2, accelerator=True)
    for number, path in enumerate(paths):
        config = load(path, ["gpus_per_replica=1"])
        is_sharded = config.memory.shards > 1
        if is_sharded or number % 2 == rank:
            own_rank = rank if is_sharded else 0
            broken = {"wait_stream": Stream, "wait_event": Stream, "synchronize": Event}.get(config.run_name)
            with ExitStack() as stack:
                if broken:
                    stack.enter_context(patch.object(broken, config.run_name))
                for planted in PLANTED.get(config.run_name, ()):
                    stack.enter_context(planted())
                tokens = stack.enter_context(counted_tokens(tally))
                result = live(config, path.parent / "snapshots", own_rank, tally=tally)
            torch.cuda.synchronize()
            torch.save({**result, "tokens": tokens, "faults": faults}, path.with_suffix(f".{own_rank}.pt"))
            faults.clear()
    print("done", flush=True)
    os._exit(0)  # the threads of torch and DeepSpeed do not always end with the interpreter


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], map(Path, sys.argv[3:]))
