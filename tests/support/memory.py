"""Models and batches on which the weight stores are compared."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import nn

from tests.support.configs import by_spsa
from zoray.schema import RunConfig
from zoray.step.loading.load import load_model


def batch_of(seed: int, rows: int = 4, length: int = 9, classes: bool = False) -> dict[str, torch.Tensor]:
    ids = torch.randint(6, 40, (rows, length), generator=torch.Generator().manual_seed(seed))
    return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": ids[:, 0] % 3 if classes else ids}


def load(folder: Path, dtype: str = "float32", classes: bool = False, **keys: Any) -> nn.Module:
    task = {"kind": "classification" if classes else "causal_lm", "train": "t", "max_length": 16}
    config = {"model": str(folder), "max_steps": 1, "task": task, "dtype": dtype, **by_spsa(keys)}
    return load_model(RunConfig.model_validate(config), num_labels=3 if classes else None)
