"""What models learn from rewards, and what a pass of many directions costs.

    zoray train configs/reward/one-word.yaml run_name=one-word
    python -m benchmarks.reward configs/quickstart/model --runs runs/one-word --speed

`one-word-vllm` is the same run with `trainable={lora: {r: 1, target_modules: all-linear}} task.engine=vllm replicas=1
threads_per_replica=2 directions_per_pass=16 max_steps=20`. The run for `--traffic` had three steps with
`directions=64 directions_per_pass=16 replicas=2`.

Runs named `-core` have `trainable=core replicas=1`. `one-word-core-inputs-vllm` adds `trainable.core.bases=inputs
trainable.core.numbers=1024 task.engine=vllm max_steps=6 max_eval_samples=100`. Those named after a format have a model
of `benchmarks.quantised`, and `task.engine=vllm max_steps=5 max_eval_samples=100`. The GPTQ run had 4 steps, the FP8
run's bases as `trainable.core.file`, and `task.engine_args=[--tensor-parallel-size=3, --enforce-eager]`.

Runs must have ended. Their rewards are those of held-out prompts. Speeds need an idle machine, and those of vLLM need
`make vllm`.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from statistics import median

import torch

import zoray
from benchmarks.common import Ratio, Row, in_turn, write_section
from benchmarks.memory import resident
from zoray.config import RunConfig, load
from zoray.data.base import Task
from zoray.data.load import load_task
from zoray.forward.loss import Batch
from zoray.forward.vllm import VllmServer, save_adapter
from zoray.models.load import load_model, load_tokenizer
from zoray.runs import RunFolder

CONFIG = Path(__file__).parents[1] / "configs" / "reward" / "one-word.yaml"
DIRECTIONS, PROMPTS, TOKENS = 16, 2, 24
WIDE = {
    "hidden_size": 2048, "intermediate_size": 8192, "num_attention_heads": 32, "num_key_value_heads": 32,
    "num_hidden_layers": 6,
}  # fmt: skip
ADAPTERS = ["trainable={lora: {r: 1, target_modules: all-linear}}", "task.engine=vllm"]


def configuration(model: str, *changes: str) -> RunConfig:
    """The shipped example, with answers that all have the same length."""
    fixed = [f"model={Path(model).resolve()}", f"task.max_new_tokens={TOKENS}", "threads_per_replica=2"]
    return load(CONFIG, [*fixed, *changes])


def outcome(folder: RunFolder) -> Row:
    """The rewards before and after a run."""
    first, *_, last = folder.rows("evaluations")
    pairs = list(zip(first["part_losses"], last["part_losses"], strict=True))
    rises = [before - after for before, after in pairs]
    rise = sum(rises) / len(rises)
    error = math.sqrt(sum((each - rise) ** 2 for each in rises) / (len(rises) - 1) / len(rises))
    config, steps = folder.config(), list(folder.rows("steps"))
    minutes = sum(step["seconds"] for step in steps) / 60
    answers = sum(step["directions"] for step in steps) * 2 * config.per_direction_batch_size * config.task.samples  # type: ignore[union-attr]
    text = f"{-first['loss']:.3f} to **{-last['loss']:.3f}** in {minutes:.0f} min, {answers:,} answers; "
    text += f"rise {rise:.3f} ± {error:.3f}, {rise / error:.0f} standard errors"
    met = rise > 10 * error and minutes <= 30
    return Row(f"{folder.name}: mean reward", text, "one run: 10 standard errors in 30 min", met or None)


def traffic(folder: RunFolder) -> Row:
    """Bytes between the coordinator and all replicas, in a run without evaluations between its steps."""
    first, *_, last = folder.rows("steps")  # the first step has no commit to send
    exchanged = [row["sent"] + row["received"] for row in (first, last)]
    directions, replicas, size = last["directions"], last["replicas"], folder.config().directions_per_pass
    found, most = (exchanged[1] - exchanged[0]) / (last["step"] - first["step"]), directions + 200 * replicas
    figure = f"bytes per step, {directions} directions in passes of {size}, {replicas} replicas"
    return Row(figure, f"{found:.0f}", f"≤ {most}", found <= most)


def _prompts(task: Task) -> tuple[Batch, list[Batch]]:
    """The rows of a pass, and the batch of each direction, which runs at both signs."""
    parts = [range(first, first + PROMPTS) for first in range(0, PROMPTS * DIRECTIONS, PROMPTS)]
    return task.batch([row for part in parts for row in (*part, *part)]), [task.batch(part) for part in parts]


def speed(model: str) -> Row:
    """Tokens per second of a pass of many directions, against generation without any."""
    config = configuration(model)
    torch.set_num_threads(config.threads_per_replica)
    task, network = load_task(config, load_tokenizer(config)), load_model(config)
    replica, write = zoray.Replica(network, objective=task.objective), task.objective.write  # type: ignore[attr-defined]
    network.generation_config.eos_token_id = None  # type: ignore[union-attr,assignment]
    task.tokenizer.eos_token = None
    rows, batches = _prompts(task)
    replica.prove(batches[0])
    ratio = in_turn(lambda: write(network, rows), lambda: replica.run_pass(0, range(DIRECTIONS), batches, 1e-3), 7)
    return _speed_row("transformers", ratio, 0.9)


def wide_vllm_speed(model: str) -> Row:
    """The same with layers as wide as those of SmolLM2-1.7B, of which six suffice, and random weights."""
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(model, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.safetensors"))
        path = Path(folder, "config.json")
        path.write_text(json.dumps({**json.loads(path.read_text()), **WIDE}))
        return vllm_speed(folder, "vLLM, layers of 1.7B", 3, "task.engine_args=[--load-format=dummy]")


def vllm_speed(model: str, name: str = "vLLM", pairs: int = 7, *changes: str) -> Row:
    """The same by vLLM, with an adapter for each direction and sign."""
    config = configuration(model, *ADAPTERS, *changes)
    task, network = load_task(config, load_tokenizer(config)), load_model(config)
    server = VllmServer(config, 2 * DIRECTIONS, 128)
    server.sampling["ignore_eos"] = True
    batch, _ = _prompts(task)
    prompts = [row[mask.bool()].tolist() for row, mask in zip(batch["prompt_ids"], batch["prompt_mask"], strict=True)]
    folders = [save_adapter(network, server.folder / str(number)) for number in range(2 * DIRECTIONS)]
    rows = [(number // PROMPTS, prompt, 0) for number, prompt in enumerate(prompts)]
    body = {"model": config.model, "prompt": prompts, "max_tokens": TOKENS, "temperature": 0, "ignore_eos": True}

    def plain() -> None:
        server.send("/v1/completions", body).read()

    ratio = in_turn(plain, lambda: server.write(folders, rows), pairs)
    server.close()
    return _speed_row(name, ratio, 0.85)


def _speed_row(engine: str, ratio: Ratio, target: float) -> Row:
    tokens = TOKENS * 2 * PROMPTS * DIRECTIONS
    text = f"{ratio}; {tokens / median(ratio.b):.0f} and {tokens / median(ratio.a):.0f} tokens per second"
    figure = f"{engine}: tokens per second, {DIRECTIONS} directions / plain generation"
    return Row(figure, text, f"≥ {target}", ratio.median >= target)


def child(model: str, kind: str, changes: list[str]) -> None:
    """Write answers to the prompts of a pass, or make a whole step; print the peak of this process's memory."""
    config = configuration(model, *changes)
    torch.set_num_threads(config.threads_per_replica)
    task, network = load_task(config, load_tokenizer(config)), load_model(config)
    rows, batches = _prompts(task)
    ctypes.CDLL(None).malloc_trim(0)  # what loading has freed does not count
    Path("/proc/self/clear_refs").write_text("5")  # the peak begins again
    if kind == "serve":
        task.objective.write(network, rows)  # type: ignore[attr-defined]
    else:
        replica = zoray.Replica(network, objective=task.objective)
        probes = replica.run_pass(0, range(DIRECTIONS), batches, 1e-3)
        replica.apply(zoray.commit(0, probes, learning_rate=1e-9))
    print(resident("VmHWM"))


def memory(model: str, name: str, *changes: str) -> Row:
    """Peak memory of a replica, against that of answering the same prompts."""
    # Otherwise glibc keeps up to 200 MB of freed memory, more or less by chance.
    environment = {**os.environ, "MALLOC_MMAP_THRESHOLD_": "500000", "MALLOC_TRIM_THRESHOLD_": "500000"}

    def peak(kind: str) -> float:
        command = [sys.executable, "-m", "benchmarks.reward", model, "--child", kind, *changes]
        ended = subprocess.run(command, capture_output=True, text=True, check=True, env=environment)
        return float(ended.stdout.split()[-1])

    serve, step = peak("serve"), peak("step")
    text = f"{step / serve:.3f}; {step:,.0f} MiB / {serve:,.0f} MiB"
    return Row(f"peak memory of a replica / serving, {name}", text, "≤ 1.05", step <= 1.05 * serve)


def main() -> None:
    """Write the section `reward` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("--runs", nargs="*", type=Path, default=[], help="mean rewards before and after")
    parser.add_argument("--traffic", nargs="*", type=Path, default=[], help="runs whose bytes are counted")
    parser.add_argument("--speed", action="store_true", help="speed and memory; for an idle machine")
    parser.add_argument("--child", nargs="+", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.child:
        child(asked.model, asked.child[0], asked.child[1:])
        return
    lora = ADAPTERS[0]
    measures = [partial(outcome, RunFolder(path.absolute())) for path in asked.runs]
    measures += [partial(traffic, RunFolder(path.absolute())) for path in asked.traffic]
    if asked.speed:
        measures += [partial(speed, asked.model), partial(memory, asked.model, "all weights trained", "trainable=full")]
        measures += [partial(memory, asked.model, "LoRA on 4-bit weights", lora, "quantization={bits: 4}")]
        measures += [partial(vllm_speed, asked.model), partial(wide_vllm_speed, asked.model)]
    command = "python -m benchmarks.reward MODEL --runs RUN ... --traffic RUN --speed"
    for measure in measures:  # each is written at once, so that a stopped benchmark loses one
        write_section("reward", "Rewards", command, [measure()], add=True)


if __name__ == "__main__":
    main()
