"""Train random weights in Llama-8B's shape in 4 bits, through the commands.

    python -m benchmarks.size.real_size FOLDER [--parts PART...] [--layers N] [--narrow N]

FOLDER keeps the checkpoint (16 GB) and the run, so that `--parts` can repeat a part. It must be on a disk, with 20 GB
more for a while. The parts, each of which needs the ones before it once:

    resident   two steps, then all processes are killed
    streamed   resumes that run for a third step, with the weights streamed from disk
    verify, adapter, merged   `zoray verify`, and both exports

Private memory is the peak of a process's anonymous and shared pages (RssAnon + RssShmem), read every 20 ms. Pages of
files do not count, since the kernel can drop them. Of a command's processes the largest counts: in a run, the replica.
Only the full size is written to RESULTS.md.

The plan for streaming was fitted on a model of two such layers.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import re
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.support.commands import start, zoray
from benchmarks.support.common import ROOT, sized
from benchmarks.support.figures import Figure, record

GIB = 2**30
STEPS = sized(3, 30)
KILLED_AFTER = 2

_SHARD_BYTES = 1 << 29
_SET_CHILD_SUBREAPER = 36
"""The option of prctl that makes orphans the children of this process, so that it finds all that a command starts."""


class Usage(NamedTuple):
    """What a command took: the bytes of its largest process, and the seconds of wall time and of all its CPUs."""

    memory: int
    seconds: float
    cpu_seconds: float

    def figure(self, key: str, planned: float | None = None) -> Figure:
        """Return it as a figure, with the bytes of `zoray plan` if the command has a replica."""
        planned_gib = None if planned is None else planned / GIB
        return Figure(
            key, gib=self.memory / GIB, planned_gib=planned_gib, seconds=self.seconds, cpu_seconds=self.cpu_seconds
        )


def settings_of(layers: int, narrow: int) -> dict[str, Any]:
    """Return the config.json of Llama-3-8B, with this number of layers and its widths divided by `narrow`."""
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "dtype": "bfloat16",
        "num_hidden_layers": layers,
        "hidden_size": 4096 // narrow,
        "intermediate_size": 14336 // narrow,
        "vocab_size": 128256 // narrow,
        "num_attention_heads": 32 // narrow,
        "num_key_value_heads": 8 // narrow,
        "max_position_embeddings": 8192,
        "tie_word_embeddings": False,
        "bos_token_id": 0,
        "eos_token_id": 0,
    }


def write_checkpoint(folder: Path, settings: dict[str, Any]) -> None:
    """Write a sharded checkpoint, unless the folder has it. Each matrix repeats a block of random numbers."""
    import numpy as np
    import torch
    from transformers import AutoModelForCausalLM, LlamaConfig

    if (folder / "config.json").exists():
        return
    folder.mkdir(parents=True, exist_ok=True)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(LlamaConfig(**settings))
    shapes = {name: parameter.shape for name, parameter in model.named_parameters()}
    shards: list[dict[str, torch.Size]] = [{}]
    for name, shape in shapes.items():
        if sum(2 * other.numel() for other in shards[-1].values()) >= _SHARD_BYTES:
            shards.append({})
        shards[-1][name] = shape
    files = {f"model-{number:05d}-of-{len(shards):05d}.safetensors": shard for number, shard in enumerate(shards, 1)}
    generator = torch.Generator().manual_seed(0)
    for name, shard in files.items():
        ends = np.cumsum([2 * shape.numel() for shape in shard.values()]).tolist()
        entries = {
            key: {"dtype": "BF16", "shape": list(shape), "data_offsets": [end - 2 * shape.numel(), end]}
            for (key, shape), end in zip(shard.items(), ends, strict=True)
        }
        header = json.dumps({"__metadata__": {"format": "pt"}, **entries}).encode()
        header += b" " * (-len(header) % 8)
        with (folder / name).open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            for shape in shard.values():
                # A prime length, so that the rows of a matrix differ.
                block = 0.02 * torch.randn(1_000_003, generator=generator) if len(shape) > 1 else torch.ones(shape)
                data = block.bfloat16().view(torch.uint8).numpy().data
                for written in range(0, 2 * shape.numel(), len(data)):
                    file.write(data[: 2 * shape.numel() - written])
    size = sum(2 * shape.numel() for shape in shapes.values())
    places = {key: name for name, shard in files.items() for key in shard}
    index = {"metadata": {"total_size": size}, "weight_map": places}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(ROOT / "tests" / "model" / name, folder)
    (folder / "config.json").write_text(json.dumps(settings))  # last: it says that the checkpoint is whole


def write_run_file(folder: Path) -> None:
    """Write run.yaml and its data. A step has one row of four tokens, so it costs little more than reading weights."""
    rows = [json.dumps({"text": f"{word} is a word"}) for word in ("this", "that", "one", "it", "each", "some")]
    (folder / "rows.jsonl").write_text("\n".join(rows))
    keys = {
        "model": "model",
        "run_name": "real",
        "task": {"kind": "causal_lm", "train": "rows.jsonl", "max_length": 4},
        "dtype": "bfloat16",
        "quantization": {"bits": 4},
        "optimizer": "adamw",
        "trainable": {"lora": {"r": 16, "target_modules": "all-linear"}},
        "batch_size": 1,
        "max_steps": STEPS,
        "replicas": 1,
    }
    (folder / "run.yaml").write_text(json.dumps(keys))


def private_bytes(process: psutil.Process) -> int:
    """Return the anonymous and shared memory of a process."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    return 1024 * sum(int(size) for size in re.findall(r"Rss(?:Anon|Shmem):\s+(\d+) kB", status))


def measure(folder: Path, *words: str, kill_when: Callable[[], bool] | None = None) -> Usage:
    """Run a command to its end, or kill it with all its processes, and return what it took."""
    started = time.monotonic()
    command = start(folder, *words)
    peak = 0
    cpu_seconds: dict[psutil.Process, float] = {}
    processes: list[psutil.Process] = []
    listed = 0.0
    try:
        while command.poll() is None and not (kill_when and kill_when()):
            is_due = time.monotonic() - listed > 0.5
            if is_due:
                processes = psutil.Process().children(recursive=True)
                listed = time.monotonic()
            for process in processes:
                with suppress(OSError, psutil.Error):
                    peak = max(peak, private_bytes(process))
                    if is_due:
                        cpu_seconds[process] = sum(process.cpu_times()[:2])
            time.sleep(0.02)
        status = command.poll()
    finally:
        processes = psutil.Process().children(recursive=True)
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        command.wait()
        psutil.wait_procs(processes, 60)
    if status != (None if kill_when else 0):
        raise RuntimeError(f"zoray {' '.join(words)} has ended with status {status}: see {folder / 'output.txt'}")
    return Usage(peak, time.monotonic() - started, sum(cpu_seconds.values()))


def commits(run: Path) -> int:
    """Return the number of a run's commits so far."""
    rows = run / "metrics" / "steps.jsonl"
    return rows.read_text().count("\n") if rows.exists() else 0


def planned_bytes(folder: Path, *overrides: str) -> float:
    """Return the memory that `zoray plan` gives a replica."""
    plan = zoray("plan", "run.yaml", *overrides, folder=folder)
    total = re.search(r"^\s*total\s+([\d.]+) ([MG])iB", plan.stdout, re.MULTILINE)
    if total is None:
        raise RuntimeError(f"zoray plan has printed no total: {plan.stdout}{plan.stderr}")
    return float(total[1]) * (GIB if total[2] == "G" else 2**20)


def resident(folder: Path) -> list[Figure]:
    """Begin the run, kill it before its last step, and keep a copy of what is left."""
    run = folder / "runs" / "real"
    for old in (run, folder / "killed"):
        shutil.rmtree(old, ignore_errors=True)
    planned = planned_bytes(folder)
    usage = measure(folder, "train", "run.yaml", kill_when=lambda: commits(run) >= KILLED_AFTER)
    shutil.copytree(run, folder / "killed")
    return [usage.figure("resident", planned)]


def streamed(folder: Path) -> list[Figure]:
    """Resume the killed run to its end."""
    run = folder / "runs" / "real"
    shutil.rmtree(run)
    shutil.copytree(folder / "killed", run)
    memory = f"memory={json.dumps({'kind': 'streamed', 'nvme_path': str(folder / 'weights')})}"
    assert commits(run) < STEPS, "the kill came too late"
    planned = planned_bytes(folder, memory)
    usage = measure(folder, "resume", "real", memory)
    assert commits(run) == STEPS
    return [usage.figure("streamed", planned)]


def verify(folder: Path) -> list[Figure]:
    """Verify the run."""
    return [measure(folder, "verify", "real").figure("verify")]


def export(folder: Path, *options: str) -> Usage:
    """Export the run, and delete the result."""
    target = folder / "export"
    shutil.rmtree(target, ignore_errors=True)
    try:
        return measure(folder, "export", "real", "--to", str(target), *options)
    finally:
        shutil.rmtree(target, ignore_errors=True)


def adapter(folder: Path) -> list[Figure]:
    """Export the adapter alone."""
    return [export(folder, "--adapter").figure("adapter")]


def merged(folder: Path) -> list[Figure]:
    """Export the merged model."""
    return [export(folder).figure("merged")]


PARTS = {part.__name__: part for part in (resident, streamed, verify, adapter, merged)}


def main() -> None:
    """Measure the parts, and record each one's figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--layers", type=int, default=32)
    parser.add_argument("--narrow", type=int, default=1, choices=(1, 2, 4, 8), help="divides all widths")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    options = parser.parse_args()
    folder = options.folder.resolve() / f"llama-{options.layers}-{options.narrow}"
    write_checkpoint(folder / "model", settings_of(options.layers, options.narrow))
    write_run_file(folder)
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    os.environ.pop("ZORAY_FORK_SERVER", None)  # the replicas of another's fork server would not be our descendants
    is_full = (options.layers, options.narrow) == (32, 1)
    for name, part in PARTS.items():
        if name in options.parts:
            record(__file__, part(folder), is_trial=not is_full)


if __name__ == "__main__":
    main()
