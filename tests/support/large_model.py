"""A model folder with the sizes of Llama-3-8B and no weights, for what follows from its config.json."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from tests.support.paths import MODEL

LLAMA_8B = {
    "model_type": "llama",
    "hidden_act": "silu",
    "num_hidden_layers": 32,
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "max_position_embeddings": 8192,
}


def write_llama_8b(folder: Path, tokenizer: Path = MODEL, **sizes: int) -> Path:
    """Make the model in a folder, with the tokenizer of another and any other sizes, and return its path."""
    model = folder / "llama-8b"
    model.mkdir(exist_ok=True)
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(tokenizer / name, model)
    (model / "config.json").write_text(json.dumps(LLAMA_8B | sizes))
    return model
