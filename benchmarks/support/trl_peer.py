"""The baseline of several benchmarks: TRL's trainer for a run file, with its model, adapter, batch, rate and seed.

    python -m benchmarks.support.trl_peer RUN_FILE FOLDER [SETTINGS]

It saves the adapter in FOLDER. SETTINGS are keys of the trainer's
configuration, in JSON. The columns of the data are TRL's, except that a reward run's prompt is a template.
"""

from __future__ import annotations

import json
import pkgutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import (
    DistillationConfig,
    DistillationTrainer,
    DPOConfig,
    DPOTrainer,
    GRPOConfig,
    GRPOTrainer,
    SFTConfig,
    SFTTrainer,
)

from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.system.devices import keep_freed_memory


def make_trainer(config: RunConfig, folder: Path, settings: dict[str, Any]) -> Any:
    """Return a trainer without checkpointing and without evaluations, unless `settings` say otherwise."""
    torch.set_flush_denormal(True)  # denormal gradients would make the baseline slower than it has to be
    if not settings.get("gradient_checkpointing"):
        keep_freed_memory()  # as a replica does; it trades memory for time
    task = config.task
    rows = [json.loads(line) for line in Path(task.train).read_text().splitlines()]
    lora = config.trainable.lora
    adapter = LoraConfig(r=lora.r, lora_alpha=lora.lora_alpha, target_modules="all-linear")
    keys = {
        "output_dir": str(folder),
        "max_steps": config.max_steps,
        "per_device_train_batch_size": config.batch_size,
        "learning_rate": config.peak_rate,
        "seed": config.seed,
        "gradient_checkpointing": False,
        "bf16": config.dtype == "bfloat16",
        "model_init_kwargs": {"dtype": config.dtype},
        "use_cpu": not config.gpus_per_replica,
        "save_strategy": "no",
        "report_to": "none",
    }
    torch.manual_seed(config.seed)  # the adapter is made before the trainer sets its seed
    if config.teacher:
        keys["per_device_train_batch_size"] *= task.samples  # as many completions: TRL samples one of each prompt
        keys |= {"max_completion_length": task.max_new_tokens, "teacher_model_init_kwargs": {"dtype": config.dtype}}
        prompts = Dataset.from_list(
            [{"prompt": [{"role": "user", "content": task.prompt.format(**row)}]} for row in rows]
        )
        arguments = DistillationConfig(**keys | settings)
        return DistillationTrainer(config.model, config.teacher, arguments, prompts, peft_config=adapter)
    if config.loss == "policy_gradient":
        keys["per_device_train_batch_size"] *= task.samples
        keys |= {"num_generations": task.samples, "max_completion_length": task.max_new_tokens}
        chats = [{**row, "prompt": [{"role": "user", "content": task.prompt.format(**row)}]} for row in rows]
        arguments = GRPOConfig(**keys | settings)
        return GRPOTrainer(
            config.model, of_chats(task.reward), arguments, Dataset.from_list(chats), peft_config=adapter
        )
    trainer, configuration = (DPOTrainer, DPOConfig) if config.loss == "dpo" else (SFTTrainer, SFTConfig)
    arguments = configuration(**keys | {"max_length": task.max_length} | settings)
    return trainer(config.model, args=arguments, train_dataset=Dataset.from_list(rows), peft_config=adapter)


def of_chats(name: str) -> Callable[..., list[float]]:
    """Return a reward function for TRL's messages, from the name of one for texts and the column `answer`."""
    function = pkgutil.resolve_name(name)

    def reward(completions: list[list[dict[str, str]]], answer: list[str], **_: object) -> list[float]:
        return function([messages[0]["content"] for messages in completions], answer)

    return reward


def main(run_file: str, folder: str, settings: str = "{}") -> None:
    """Train, and save the adapter."""
    trainer = make_trainer(load(run_file), Path(folder), json.loads(settings))
    trainer.train()
    trainer.model.save_pretrained(folder)


if __name__ == "__main__":
    main(*sys.argv[1:])
