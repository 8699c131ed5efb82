"""The baseline of benchmarks.spsa.shards: LoRA in transformers' Trainer with DeepSpeed's ZeRO-3, without any of Zoray.

Under torchrun: -m benchmarks.support.zero3_peer MODEL FOLDER STEPS ADAPTER ZERO. It reads FOLDER/train.jsonl, and
writes the steps' times to FOLDER/seconds.json. The last two arguments are keys of `LoraConfig` and `zero_optimization`,
in JSON.
"""

import json
import sys
import time
from itertools import pairwise
from pathlib import Path

import deepspeed
import torch
import transformers
from peft import LoraConfig, get_peft_model


class Clock(transformers.TrainerCallback):
    """Notes when training begins, and when each step ends."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def on_step_end(self, *_: object, **__: object) -> None:
        """Note the time."""
        self.times.append(time.perf_counter())

    on_train_begin = on_step_end


def main(name: str, folder: str, steps: str, adapter: str, zero: str) -> None:
    """Train on the completions."""
    torch.set_flush_denormal(True)  # denormal gradients would make the baseline slower than it has to be
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it needs a compiler, and serves only inference
    deepspeed.init_distributed("gloo")
    settings = transformers.TrainingArguments(
        folder,
        max_steps=int(steps),
        per_device_train_batch_size=4,
        save_strategy="no",
        report_to="none",
        train_sampling_strategy="sequential",
        disable_tqdm=True,
        deepspeed={"train_micro_batch_size_per_gpu": "auto", "zero_optimization": {"stage": 3, **json.loads(zero)}},
    )
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    rows = []
    for row in map(json.loads, Path(folder, "train.jsonl").read_text().splitlines()):
        prompt = tokenizer.encode(row["prompt"])
        completion = [*tokenizer.encode(row["completion"]), tokenizer.eos_token_id]
        rows.append({"input_ids": prompt + completion, "labels": [-100] * len(prompt) + completion})
    # On CPUs the Trainer does not divide the rows among the processes.
    rows = rows[torch.distributed.get_rank() :: 2] * int(steps)
    base = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", **json.loads(adapter)))
    model.enable_input_require_grads()  # or the first leaf module is released before its backward pass
    clock = Clock()
    trainer = transformers.Trainer(
        model, settings, transformers.DataCollatorForSeq2Seq(tokenizer), rows, callbacks=[clock]
    )
    trainer.train()
    assert trainer.model_wrapped.zero_optimization_stage() == 3 and trainer.model_wrapped.world_size == 2
    if settings.process_index == 0:
        Path(folder, "seconds.json").write_text(json.dumps([end - start for start, end in pairwise(clock.times)]))


if __name__ == "__main__":
    main(*sys.argv[1:])
