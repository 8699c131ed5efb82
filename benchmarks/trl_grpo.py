"""The baseline of benchmarks.reward: TRL's `GRPOTrainer`, with the adapter, rate and samples of a run file.

python -m benchmarks.trl_grpo RUN_FILE FOLDER saves the adapter in FOLDER.
"""

import json
import sys
from pathlib import Path

from datasets import Dataset
from peft import LoraConfig
from trl import GRPOConfig, GRPOTrainer

from zoray._core.config.load import load
from zoray.rewards import overlap


def reward(completions: list[list[dict[str, str]]], answer: list[str], **_: object) -> list[float]:
    """Score the messages as the example `one-word` does."""
    return overlap([messages[0]["content"] for messages in completions], answer)


def main(run_file: str, folder: str) -> None:
    """Train in float32, without checkpointing and without evaluations."""
    config = load(run_file)
    task = config.task
    rows = map(json.loads, Path(task.train).read_text().splitlines())
    chats = [{"prompt": [{"role": "user", "content": task.prompt.format(**row)}], **row} for row in rows]
    settings = GRPOConfig(
        folder,
        max_steps=config.max_steps,
        per_device_train_batch_size=config.batch_size * task.samples,
        num_generations=task.samples,
        max_completion_length=task.max_new_tokens,
        learning_rate=config.peak_rate,
        gradient_checkpointing=False,
        bf16=False,
        model_init_kwargs={"dtype": "float32"},
        use_cpu=True,
        save_strategy="no",
        report_to="none",
    )
    lora = config.trainable.lora
    adapter = LoraConfig(r=lora.r, lora_alpha=lora.lora_alpha, target_modules="all-linear")
    trainer = GRPOTrainer(config.model, reward, settings, Dataset.from_list(chats), peft_config=adapter)
    trainer.train()
    trainer.model.save_pretrained(folder)


if __name__ == "__main__":
    main(*sys.argv[1:])
