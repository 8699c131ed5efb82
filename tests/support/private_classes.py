"""A private classification whose labels can be learned."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.tiny_models import SENTENCES
from zoray.privacy.key import make_key


def write_rows(path: Path, count: int, shift: int = 0, multi_label: bool = False) -> str:
    """Write rows of several lengths, whose last words tell their label."""
    with path.open("w") as file:
        for row in range(count):
            label = row % 2
            words = SENTENCES[(row + shift) % len(SENTENCES)].split()[: 1 + row % 3]
            text = " ".join(words) + (" dull cold silly", " good warm clever")[label] * 2
            file.write(json.dumps({"text": text, "label": [label] if multi_label else label}) + "\n")
    return str(path)


def private_keys(folder: Path, rows: int = 400, multi_label: bool = False, **keys: Any) -> dict[str, Any]:
    """Return the keys of a private classification for `write_config` and `build_run`."""
    folder.mkdir(exist_ok=True)
    task = {
        "train": write_rows(folder / "rows.jsonl", rows, multi_label=multi_label),
        "eval": write_rows(folder / "held-out.jsonl", 20, shift=3, multi_label=multi_label),
        "labels": ["bad", "good"],
        "max_length": 24,
        "multi_label": multi_label or None,
    }
    privacy = {"epsilon": 8, "public_eval": True, "key": make_key(str(folder / "key"))}
    return {"kind": "classification", "task": task, "privacy": privacy, "optimizer": "adamw", **keys}
