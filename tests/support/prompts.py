"""Tasks on rows with prompts, read by the tokenizer of tests/model."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer

from tests.support.paths import MODEL
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task

TOKENIZER: Any = AutoTokenizer.from_pretrained(MODEL)


def opened(
    folder: Path, rows: list[dict[str, Any]], task: dict[str, Any], tokenizer: Any = TOKENIZER, **keys: Any
) -> tuple[RunConfig, Any]:
    data = folder / f"{len(list(folder.iterdir()))}.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = {"max_length": 128, "train": str(data), "eval": str(data), "score_trained_rows": True, **task}
    base = {"model": str(MODEL), "max_steps": 1, "method": "mezo", "learning_rate": 1e-6}
    config = RunConfig.model_validate({**base, **keys, "task": task})
    return config, load_task(config, tokenizer)
