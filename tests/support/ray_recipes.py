"""The keys of the integration tests' runs, for each optimizer."""

from __future__ import annotations

import json
from typing import Any

from tests.support.ray_runs import Inputs

LONG = {"max_steps": 24}
"""Keys of a run that is long enough for several faults."""

ADAMW = {
    "optimizer": "adamw",
    "method": None,
    "directions": None,
    "per_direction_batch_size": None,
    "batch_size": 8,
    "per_pass_batch_size": 2,
    "learning_rate": 0.003,
    "lr_scheduler_type": "constant_with_warmup",
    "warmup_steps": 2,
    "weight_decay": 0.1,
    "max_steps": 16,
}

BACKPROP = {
    "estimator": "backprop",
    "optimizer": "muon",
    "method": None,
    "directions": None,
    "per_direction_batch_size": None,
    "batch_size": 8,
    "per_pass_batch_size": 2,
    "bytes_per_step": 4000,
    "learning_rate": 0.05,
    "max_steps": 16,
}
HYBRID = {**BACKPROP, "backprop_blocks": 1, "lower_blocks": "spsa"}

FUNCTIONS = "tests.support.reward_functions"
POLICY = {
    "optimizer": "adamw",
    "method": None,
    "directions": None,
    "per_direction_batch_size": None,
    "per_pass_batch_size": 1,
    "learning_rate": 0.003,
    "max_steps": 10,
}

REWARDS = [f"{FUNCTIONS}:some_prompts", f"{FUNCTIONS}:same"]


def task(inputs: Inputs, function: str) -> dict[str, Any]:
    path = inputs.folder / "prompts.jsonl"
    rows = [{"prompt": f"{word} film was", "judge": str(inputs.folder / "judge")} for word in ("the", "a", "one", "no")]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return {
        "kind": "reward",
        "prompts": str(path),
        "reward": f"{FUNCTIONS}:{function}",
        "max_new_tokens": 5,
        "max_length": 32,
    }


def policy_config(inputs, **keys):
    # With this stop, the passes that two shards run side by side end at different tokens.
    rewarded = {**task(inputs, ""), "reward": REWARDS, "stop": ["e"], "samples": 3}
    return inputs.config(
        **{
            **POLICY,
            "task": {**rewarded, "eval": rewarded["prompts"], "score_trained_rows": True},
            "replicas": 1,
            **keys,
        }
    )
