"""The baseline of benchmarks.whole_command: LoRA by TRL's `SFTTrainer`. It prints the last held-out loss.

python -m benchmarks.trl_sft FOLDER STEPS BATCH_SIZE RATE SETTINGS, where SETTINGS are keys of `SFTConfig` in JSON.
"""

import json
import sys
from pathlib import Path

from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

from benchmarks.common import MODEL


def read(path: Path) -> Dataset:
    """Return rows of E2E as prompts and completions."""
    rows = map(json.loads, path.read_text().splitlines())
    return Dataset.from_list([{"prompt": f"{row['facts']}\nText:", "completion": f" {row['text']}"} for row in rows])


def main(folder: str, steps: str, batch_size: str, rate: str, settings: str) -> None:
    """Evaluate, train, and evaluate again."""
    keys = {
        "max_steps": int(steps),
        "per_device_train_batch_size": int(batch_size),
        "learning_rate": float(rate),
        "gradient_checkpointing": False,
        "use_cpu": True,
        "save_strategy": "no",
        "report_to": "none",
    }
    trainer = SFTTrainer(
        MODEL,
        SFTConfig(f"{folder}/trl", **keys | json.loads(settings)),
        train_dataset=read(Path(folder, "e2e", "train.jsonl")),
        eval_dataset=read(Path(folder, "e2e", "validation.jsonl")),
        peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"),
    )
    trainer.evaluate()
    trainer.train()
    print(trainer.evaluate()["eval_loss"])


if __name__ == "__main__":
    main(*sys.argv[1:])
