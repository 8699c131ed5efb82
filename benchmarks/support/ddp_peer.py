"""One process of DistributedDataParallel with simulated compute time, for `benchmarks.speed.slow_link`.

    python -m benchmarks.support.ddp_peer RENDEZVOUS RANK PROCESSES LAYERS WEIGHTS_OF_A_LAYER SECONDS STEPS BUCKET_MB...

It makes that many steps with each size of buckets, and prints a line after each. Gradients are sent in float16. The
backward pass takes two thirds of the seconds, and each layer's gradient is sent as soon as its bucket is full. As in
`benchmarks.support.sleeping`, the optimizer takes no time.
"""

from __future__ import annotations

import sys
import time

import torch
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook


class SleepingLayer(nn.Module):
    """A layer that sleeps a third of its seconds in the forward pass, and the rest before its gradient is there."""

    def __init__(self, weights: int, seconds: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(weights))
        self._seconds = seconds

    def forward(self, value: torch.Tensor) -> torch.Tensor:
        """Return a number that depends on the weights."""
        time.sleep(self._seconds / 3)
        value = value + self.weight.sum()
        value.register_hook(lambda _: time.sleep(self._seconds * 2 / 3))
        return value


def main() -> None:
    """Train, as the command line says."""
    rendezvous, *numbers = sys.argv[1:]
    rank, processes, layers, weights = map(int, numbers[:4])
    seconds, steps, *bucket_sizes = map(float, numbers[4:])
    distributed.init_process_group("gloo", f"tcp://{rendezvous}", rank=rank, world_size=processes)
    for size in bucket_sizes:
        stack = nn.Sequential(*(SleepingLayer(weights, seconds / layers) for _ in range(layers)))
        model = nn.parallel.DistributedDataParallel(
            stack, init_sync=False, bucket_cap_mb=size, gradient_as_bucket_view=True
        )
        model.register_comm_hook(None, fp16_compress_hook)
        for _ in range(int(steps)):
            model(torch.zeros(())).backward()
            model.zero_grad(set_to_none=False)
            print("step")
    distributed.barrier()


if __name__ == "__main__":
    main()
