"""Saves a reward model that a program gives as an object, so that the run can name its folder."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path
from typing import Any

from zoray.errors import ConfigError, reason


def is_model_object(value: object) -> bool:
    """Return whether a value is a model of transformers, perhaps compiled or with an adapter."""
    torch = sys.modules.get("torch")
    return bool(torch and isinstance(value, torch.nn.Module) and hasattr(value, "save_pretrained"))


def write_model(model: Any, parent: Path) -> Path:
    """Save a model into a new folder that is named after its content. As in TRL, its name gives its tokenizer.

    Raises:
        ConfigError: It has an adapter, or no tokenizer.
    """
    from transformers import AutoTokenizer

    advice = "Save it and its tokenizer with save_pretrained, and name that folder."
    if hasattr(model, "peft_config"):
        raise ConfigError("The reward model has an adapter.", where="task.reward", advice="Call merge_and_unload.")
    try:
        tokenizer = AutoTokenizer.from_pretrained(model.config.name_or_path)
    except Exception as error:  # transformers and the hub have many classes for it
        what = f"The reward model's name, {model.config.name_or_path!r}, gives no tokenizer: {reason(error)}."
        raise ConfigError(what, where="task.reward", advice=advice) from error
    folder = parent / "reward_model"
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    digest = hashlib.sha256()
    for path in sorted(path for path in folder.rglob("*") if path.is_file()):
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return folder.replace(parent / f"reward_model-{digest.hexdigest()[:16]}")
