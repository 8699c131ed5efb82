"""The tasks on which learning is measured, and the baseline: LoRA by `peft`, trained with AdamW."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.common import ALL_HELD_OUT, FEW_STEPS, LARGER_MODEL, MODEL
from zoray.data.base import Task
from zoray.data.examples import sample_ids
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.packing import PackedLoss, keeps_rows_apart
from zoray.run_file.load import load
from zoray.schema import RunConfig

LORA = "trainable={lora: {r: 8, lora_alpha: 16, target_modules: all-linear}}"

_E2E = ["task.kind=causal_lm", "task.prompt={facts}\nText:", "max_eval_samples=200"]

TASKS = {
    "trec": ["task.template=trec", 'task.prompt="Question: {text}\\nType:"', "max_steps=60", ALL_HELD_OUT],
    "trec-roberta": ["task.kind=classification", "max_steps=60", "model=FacebookAI/roberta-base", ALL_HELD_OUT],
    "e2e": [*_E2E, "max_steps=30"],
    "e2e-300": [*_E2E, "max_steps=300", "delay=0"],
    "e2e-1.7b": [*_E2E, "max_steps=100", f"model={LARGER_MODEL}", "max_eval_samples=64"],
}
"""Keys of each task's run. Its data are in the folder of its name, without a suffix such as `-300`."""


def batch_size_of(task: str) -> int:
    """Return the examples of a step. The long runs have few, or they would take hours on a CPU."""
    if task == "e2e-1.7b":
        return 2
    return 4 if task.startswith("e2e-") else 16


def configure(data: Path, task: str, keys: Sequence[str] = ()) -> RunConfig:
    """The run of a task, whose folder under `data` has train.jsonl and validation.jsonl."""
    folder = (data / task.partition("-")[0]).resolve()
    files = [f"task.train={folder / 'train.jsonl'}", f"task.eval={folder / 'validation.jsonl'}"]
    return load(Path(__file__).with_name("learning.yaml"), [f"model={MODEL}", *files, *TASKS[task], *FEW_STEPS, *keys])


def unrelated_loss(data: Path, model: Any, tokenizer: Any) -> float:
    """Return the mean loss of a token in 32 premises of RTE, cut at 64 tokens. It rises as a model forgets."""
    rows = (data / "rte" / "validation.jsonl").read_text().splitlines()[:32]
    total = 0.0
    targets = 0
    for row in rows:
        tokens = tokenizer(json.loads(row)["premise"], return_tensors="pt").input_ids[:, :64]
        with torch.no_grad():
            total += float(model(input_ids=tokens, labels=tokens).loss) * (tokens.shape[1] - 1)
        targets += tokens.shape[1] - 1
    return total / targets


def lora_steps(
    config: RunConfig, model: Any, task: Task, rate: float, batch_size: int = 16, packed: bool = False
) -> Iterator[None]:
    """Train a `peft` model with AdamW, linear decay and clipped gradients; yields after each step.

    It reads the examples and micro-batches that `estimator: backprop` reads, and computes logits only for targets.
    The optimizer has the adapters in float32, whatever the model's dtype.

    Args:
        packed: leaves out the padding, which saves time and changes only the rounding.
    """
    adapters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    weights = [adapter.detach().float() for adapter in adapters]
    optimizer = torch.optim.AdamW(weights, rate, weight_decay=0.0)
    model_loss = ModelLoss(model, shifted=True, head=model.get_output_embeddings())
    if packed and keeps_rows_apart(model_loss, task.batch([0])):
        model_loss = PackedLoss(model, shifted=True, head=model_loss.head)
    for step in range(config.max_steps):
        optimizer.param_groups[0]["lr"] = rate * (1 - step / config.max_steps)
        examples = task.longest_first(sample_ids(config.seed, task.train_size, step, batch_size))
        targets = 0
        torch.set_flush_denormal(True)  # denormal gradients would make the baseline slower than it has to be
        for ids in examples.reshape(-1, min(4, batch_size)):
            batch = task.batch(ids)
            losses = task.objective.by_example(model_loss(batch), batch)
            losses.sums.sum().backward()
            targets += int(losses.counts.sum())
        torch.set_flush_denormal(False)
        for weight, adapter in zip(weights, adapters, strict=True):
            weight.grad = adapter.grad.float() / targets
        torch.nn.utils.clip_grad_norm_(weights, 1.0)
        optimizer.step()
        torch._foreach_copy_([adapter.detach() for adapter in adapters], weights)
        model.zero_grad()
        yield
