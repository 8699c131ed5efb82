"""Messages of chats, and the task that reads them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer

from tests.support.paths import MODEL
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task

EOS = "<|endoftext|>"
TOKENIZER: Any = AutoTokenizer.from_pretrained(MODEL)
TOKENIZER.add_special_tokens({"additional_special_tokens": ["<|end|>", "<|stop|>", "<|user|>", "<|assistant|>"]})

ASK = "{% if add_generation_prompt %}[assistant] {% endif %}"
PLAIN = "{% for m in messages %}[{{ m.role }}] {{ m.content | trim }}<|end|>{% endfor %}" + ASK


def user(text: Any, **keys: Any) -> dict[str, Any]:
    return {"role": "user", "content": text, **keys}


def assistant(text: Any, **keys: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": text, **keys}


TWO_TURNS = [user("Day?"), assistant("Monday."), user("Time?"), assistant("Noon.")]


def opened(folder: Path, rows: Any, template: str | None, task: dict[str, Any], **keys: Any) -> Any:
    path = rows
    if isinstance(rows, list):
        path = folder / f"{len(list(folder.iterdir()))}.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    TOKENIZER.chat_template = template
    task = {"train": str(path), "max_length": 256, **task}
    return load_task(RunConfig.model_validate({"model": str(MODEL), "max_steps": 1, "task": task, **keys}), TOKENIZER)


SHAREGPT = [{"from": {"user": "human", "assistant": "gpt"}[m["role"]], "value": m["content"]} for m in TWO_TURNS]
