"""Has stored the runs of 0.11.0, with the path of tests/model as its argument."""

import sys
from dataclasses import dataclass

import zoray


@dataclass(frozen=True)
class Weights:
    letters: float = 1.0


def variety(answers):
    return [Weights().letters * len(set(answer)) / max(1, len(answer)) for answer in answers]


common = {"model": sys.argv[1], "output_dir": ".", "replicas": 1, "max_steps": 3, "metrics_port": 0}
common |= {"lr_scheduler_type": "constant", "threads_per_replica": 1}
lora = {"lora": {"r": 2, "target_modules": ["c_attn"]}}
pairs = {"train": "data/prompts.jsonl", "eval": "data/prompts-eval.jsonl", "prompt": "{prompt}\n", "text_column": "answer"}
zoray.train(run_name="v11-completions", task={"kind": "causal_lm", **pairs}, optimizer="adamw", trainable=lora, **common)
zoray.train(
    run_name="v11-calibrated",
    task={"kind": "classification", "train": "data/fruit.jsonl", "eval_share": 0.25, "text_column": "sentence"},
    trainable="calibrated",
    directions=16,
    **common,
)
zoray.train(
    run_name="v11-python",
    task={"prompts": "data/prompts.jsonl", "eval": "data/prompts-eval.jsonl", "reward": variety, "max_new_tokens": 6, "chat": False},
    optimizer="adamw",
    trainable=lora,
    batch_size=2,
    **common,
)
