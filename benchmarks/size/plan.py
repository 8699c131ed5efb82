"""Compare `zoray plan` with what a replica takes.

    python -m benchmarks.size.plan [--experts] MODEL...

MODEL is the folder of a causal language model, which is trained with SPSA in several ways. `--experts` measures narrow
mixtures of experts with random weights, each with AdamW on a row of 8,192 tokens. RESULTS.md has a folder named
SmolLM2-135M.

Each case is a replica in fresh processes. They load the model, check the first batch and run a pass. With SPSA they
also evaluate, apply commits and compute a digest. What counts is anonymous and shared memory: the kernel can drop pages
of files.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, compared, record

CASES: dict[str, dict[str, Any]] = {
    "resident, float32": {},
    "resident, bfloat16": {"dtype": "bfloat16"},
    "resident, float32, 16 x 64 tokens": {"method": "curvature", "per_direction_batch_size": 16, "task.max_length": 64},
    "streamed from host memory": {"memory": {"kind": "streamed"}},
    "streamed from disk": {"memory": {"kind": "streamed", "nvme_path": "/tmp"}},
    "zero3, 2 processes": {"memory": {"kind": "zero3", "shards": 2}},
}

_LONG = sized(8192, 256)
_LONG_ROW = {"optimizer": "adamw", "learning_rate": 1e-4, "per_pass_batch_size": 1, "gradient_checkpointing": True}
LONG_CASES: dict[str, dict[str, Any]] = {
    "float32, a row of 8,192 tokens": {**_LONG_ROW, "task.max_length": _LONG},
    "4 bits, a row of 8,192 tokens": {**_LONG_ROW, "task.max_length": _LONG, "quantization": {"bits": 4}},
}
_NARROW = {"vocab_size": 2048, "num_hidden_layers": 2, "num_key_value_heads": 1, "head_dim": 16}
EXPERTS: dict[str, tuple[str, dict[str, Any]]] = {
    "qwen3_moe": (
        "4 bits, a row of 8,192 tokens",
        {
            "hidden_size": 256,
            "moe_intermediate_size": 128,
            "num_experts": 128,
            "num_experts_per_tok": 8,
            "num_attention_heads": 4,
        },
    ),
    "gpt_oss": (
        "float32, a row of 8,192 tokens",
        {
            "hidden_size": 192,
            "intermediate_size": 192,
            "num_local_experts": 32,
            "num_experts_per_tok": 4,
            "num_attention_heads": 8,
        },
    ),
}
"""For each model type, its case and its sizes. It has the experts of Qwen3-30B-A3B or of gpt-oss-20b, but narrower."""


def configuration(model: str, case: str) -> Any:
    """The run's configuration."""
    from zoray.schema import RunConfig

    keys = dict((CASES | LONG_CASES)[case])
    if case in CASES and "method" not in keys:
        keys["find_rate"] = True
    task = {"kind": "causal_lm", "train": "train", "eval": "eval", "max_length": keys.pop("task.max_length", 128)}
    return RunConfig.model_validate({"model": model, "max_steps": 1, "task": task, **keys})


def run_replica(model: str, case: str, rank: int, world: str) -> None:
    """Do all that a replica's process does."""
    import torch
    from torch import distributed

    from zoray.ledger.commits import make_commit
    from zoray.model.replica import Replica
    from zoray.step.loading.load import load_placed

    torch.set_num_threads(1)
    config = configuration(model, case)
    if config.memory.shards > 1:
        distributed.init_process_group(
            "gloo", init_method=f"file://{world}", rank=rank, world_size=config.memory.shards
        )
    loaded: Any
    loaded, memory = load_placed(config)
    if case in LONG_CASES:
        run_backward(config, loaded, memory)
        return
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


def run_backward(config: Any, model: Any, memory: Any) -> None:
    """Prepare the stages as a run does, and make the message of a pass with the longest row."""
    import torch

    from zoray.step.loading.load import make_replica
    from zoray.step.recipe import make_recipe

    def row(length: int) -> dict[str, torch.Tensor]:
        ids = torch.randint(3, model.config.vocab_size, (1, length))
        return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": ids}

    replica = make_replica(config, model, b"", memory=memory)
    recipe: Any = make_recipe(config)
    header = recipe.codec.prepare(replica, ())
    header |= recipe.estimator.prepare(replica, SimpleNamespace(first=lambda: row(config.plan.first_width)), header)
    recipe = recipe.for_ledger(header)
    recipe.codec.encode(replica, 0, recipe.estimator.gradient(replica, 0, recipe.source, row(config.task.max_length)))


def save_narrow(kind: str, folder: Path) -> str:
    """Save one of `EXPERTS` with random weights, and return its folder."""
    from transformers import AutoConfig, AutoModelForCausalLM

    settings = AutoConfig.for_model(kind, **_NARROW, **EXPERTS[kind][1])
    AutoModelForCausalLM.from_config(settings).save_pretrained(folder / f"narrow {kind}")
    return str(folder / f"narrow {kind}")


def peak(model: str, case: str) -> float:
    """The peak memory of the replica's largest process, in MiB."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "benchmarks.size.plan", "--replica", model, case]
        ranks = range(configuration(model, case).memory.shards)
        environment = {"GLIBC_TUNABLES": "glibc.malloc.tcache_count=0", **os.environ}  # as in a run
        processes = [subprocess.Popen([*command, str(rank), f"{folder}/world"], env=environment) for rank in ranks]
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


def compare(model: str, case: str) -> Figure:
    """Plan and measure a case."""
    from zoray.step.loading.dry_run import dry_run
    from zoray.step.loading.memory_plan import needs

    config = configuration(model, case)
    planned = sum(needs(config, dry_run(config)).host.values()) / 2**20
    return Figure(f"{Path(model).name}, {case}", **compared(planned, peak(model, case)))


def main() -> None:
    """Measure and record the figures."""
    if sys.argv[1:2] == ["--replica"]:
        model, case, rank, world = sys.argv[2:]
        run_replica(model, case, int(rank), world)
        return
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*")
    parser.add_argument("--experts", action="store_true")
    arguments = parser.parse_args()
    if not (arguments.models or arguments.experts):
        parser.error("name a model, or add --experts")
    figures = [compare(model, case) for model, case in product(arguments.models, CASES)]
    with tempfile.TemporaryDirectory() as folder:
        if arguments.experts:
            figures += [compare(save_narrow(kind, Path(folder)), case) for kind, (case, _) in EXPERTS.items()]
    record(__file__, figures)


if __name__ == "__main__":
    main()
