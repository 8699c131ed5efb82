"""Compare `zoray plan` with what a replica takes: python -m benchmarks.plan MODEL...

MODEL is the folder of a causal language model.

Each case is a replica in fresh processes. They load the model, check the first batch, run a pass, evaluate, apply
commits and compute a digest. What counts is anonymous and shared memory: the kernel can drop pages of files.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import time
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.common import Row, write_section

CASES: dict[str, dict[str, Any]] = {
    "resident, float32": {},
    "resident, bfloat16": {"dtype": "bfloat16"},
    "resident, float32, 16 x 64 tokens": {"per_direction_batch_size": 16, "task.max_length": 64},
    "streamed from host memory": {"memory": {"kind": "streamed"}},
    "streamed from disk": {"memory": {"kind": "streamed", "nvme_path": "/tmp"}},
    "zero3, 2 processes": {"memory": {"kind": "zero3", "shards": 2}},
}
TOLERANCE = 0.2


def configuration(model: str, case: str) -> Any:
    """The run's configuration."""
    from zoray._core.schema import RunConfig

    keys = dict(CASES[case])
    task = {"kind": "causal_lm", "train": "train", "eval": "eval", "max_length": keys.pop("task.max_length", 128)}
    return RunConfig.model_validate({"model": model, "max_steps": 1, "task": task, **keys})


def run_replica(model: str, case: str, rank: int, world: str) -> None:
    """Do all that a replica's process does."""
    import torch
    from torch import distributed

    from zoray._core.ledger.commits import make_commit
    from zoray._core.loading.load import load_placed
    from zoray._core.replica import Replica

    torch.set_num_threads(1)
    config = configuration(model, case)
    if config.memory.shards > 1:
        distributed.init_process_group(
            "gloo", init_method=f"file://{world}", rank=rank, world_size=config.memory.shards
        )
    loaded: Any
    loaded, memory = load_placed(config)
    instance = Replica(loaded, memory=memory)
    ids = torch.randint(3, loaded.config.vocab_size, (config.per_direction_batch_size, config.task.max_length))
    batch = {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": ids}
    directions = config.passes[0]
    instance.run_pass(0, directions, [batch] * len(directions), 1e-3, curvature=True)
    instance.evaluate({name: torch.cat([tensor, tensor]) for name, tensor in batch.items()})
    instance.apply([make_commit(step, 2.0**-20, 1.0, 0.0, range(16), bytes(32)) for step in range(16)])
    instance.digest()
    if config.memory.shards > 1:
        distributed.barrier()


def peak(model: str, case: str) -> float:
    """The peak memory of the replica's largest process, in MiB."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "benchmarks.plan", "--replica", model, case]
        ranks = range(configuration(model, case).memory.shards)
        processes = [subprocess.Popen([*command, str(rank), f"{folder}/world"]) for rank in ranks]
        largest = 0.0
        while any(process.poll() is None for process in processes):
            largest = max(largest, *(anonymous_memory(process.pid) for process in processes))
            time.sleep(0.005)
        if any(process.returncode for process in processes):
            raise RuntimeError(f"{case} failed")
    return largest


def anonymous_memory(pid: int) -> float:
    """Anonymous and shared memory of a process, MiB; 0 once it has ended."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0.0
    return sum(int(size) for size in re.findall(r"Rss(?:Anon|Shmem):\s+(\d+) kB", status)) / 1024


def main() -> None:
    """Measure and write the section `plan` of RESULTS.md."""
    from zoray._core.loading.memory_plan import needs, shapes_of

    if len(sys.argv) < 2:
        sys.exit(__doc__)
    if sys.argv[1] == "--replica":
        model, case, rank, world = sys.argv[2:]
        run_replica(model, case, int(rank), world)
        return
    rows = []
    for model, case in product(sys.argv[1:], CASES):
        config = configuration(model, case)
        planned = sum(needs(config, shapes_of(config)).host.values()) / 2**20
        measured = peak(model, case)
        figure = f"{Path(model).name}, {case}: planned / measured peak"
        text = f"{planned / measured:.2f}; {planned:,.0f} MiB / {measured:,.0f} MiB"
        rows.append(Row(figure, text, "within 20 %", abs(planned / measured - 1) <= TOLERANCE))
        print(rows[-1], flush=True)
    write_section("plan", "Planned and measured memory", "python -m benchmarks.plan", rows)


if __name__ == "__main__":
    main()
