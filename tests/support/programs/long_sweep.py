"""One of two shards in a one-way sweep that takes longer than their gloo group's timeout. Then rank 1 dies.

python -m tests.support.programs.long_sweep RANK RENDEZVOUS
"""

import os
import sys
import time
from datetime import timedelta

import torch
from torch import distributed

from zoray.shards.pipeline.channel import Channel
from zoray.shards.process_group import join_process_group, peer_failed

TIMEOUT = 4.0
MESSAGES = 8


def main(rank, rendezvous):
    join_process_group(rendezvous, rank, 2, accelerator=False)
    distributed.barrier()
    channel = Channel(distributed.new_group(timeout=timedelta(seconds=TIMEOUT)), torch.device("cpu"))
    with channel.in_background([1 - rank]):
        if rank:
            for number in range(MESSAGES):
                channel.send(0, torch.full((1, 1), float(number)))
        else:
            time.sleep(1.5 * TIMEOUT)  # the neighbor's sends wait, and so does its read of the sweep's end
            print("received", [channel.receive(1)[0].item() for _ in range(MESSAGES)])
    print("sweep done", flush=True)
    if rank == 0:
        try:
            channel.receive(1)
        except RuntimeError as error:
            print("the neighbor has died" if peer_failed(error) else error, flush=True)
    os._exit(0)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
