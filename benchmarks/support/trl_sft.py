"""The baseline of benchmarks.support.whole_command: a script with TRL's `SFTTrainer`, which imports nothing of Zoray.

    python -m benchmarks.support.trl_sft MODEL TRAIN EVAL FOLDER SETTINGS ADAPTER

It saves the adapter in FOLDER. The last two are keys
of `SFTConfig` and of `LoraConfig`, in JSON.
"""

import json
import sys
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer


def read(path: str) -> Dataset:
    """Return the rows of a JSONL file."""
    return Dataset.from_list([json.loads(line) for line in Path(path).read_text().splitlines()])


def main(model: str, train: str, held_out: str, folder: str, settings: str, adapter: str) -> None:
    """Evaluate, train, and evaluate again."""
    torch.set_flush_denormal(True)  # denormal gradients would make the baseline slower than it has to be
    keys = {"gradient_checkpointing": False, "save_strategy": "no", "report_to": "none"}
    trainer = SFTTrainer(
        model,
        SFTConfig(folder, **keys | json.loads(settings)),
        train_dataset=read(train),
        eval_dataset=read(held_out),
        peft_config=LoraConfig(**json.loads(adapter)),
    )
    trainer.evaluate()
    trainer.train()
    trainer.evaluate()
    trainer.model.save_pretrained(folder)


if __name__ == "__main__":
    main(*sys.argv[1:])
