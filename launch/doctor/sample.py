"""A tiny model with random weights, and a few texts: what is checked without a run file. Nothing is downloaded."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from filelock import FileLock

from zoray.run_file.load import from_document
from zoray.run_file.yaml12 import Document
from zoray.schema import RunConfig
from zoray.system import files as stores

_MODEL = "(sample model)"
_TEXTS = "(sample texts).jsonl"
"""Placeholders in the configuration for files that each machine makes for itself."""


def sample_config(overrides: Sequence[str]) -> RunConfig:
    """Return the configuration of a run on the sample."""
    has_data = any(text.startswith("task.train=") and stores.exists(text.partition("=")[2]) for text in overrides)
    task = {"max_length": 64} if has_data else {"kind": "causal_lm", "train": _TEXTS, "max_length": 64}
    keys = {"model": _MODEL, "max_steps": 2, "learning_rate": 1e-3, "task": task}
    # Data on this machine tell their task, as they do with a run file.
    return from_document(Document("the sample run", keys), Path.cwd(), overrides, complete=not has_data)


def is_sample(config: RunConfig) -> bool:
    """Return whether a configuration has the sample's model."""
    return config.model == _MODEL


def with_local_sample(config: RunConfig) -> RunConfig:
    """Return the configuration with this machine's copy of the sample, wherever it names the sample."""
    if config.model == _MODEL:
        config = config.model_copy(update={"model": str(_sample_folder())})
    if config.task.train == _TEXTS:
        task = config.task.model_copy(update={"train": str(_sample_folder() / "texts.jsonl")})
        config = config.model_copy(update={"task": task})
    return config


def _sample_folder() -> Path:
    folder = stores.cache_root() / "doctor-sample"
    folder.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{folder}.lock"):
        if not (folder / "config.json").exists():
            with stores.new_files(str(folder), last="config.json") as new:
                _write_model(new)
                texts = (f"{number} times {number + 1} is {number * (number + 1)}. " * 4 for number in range(256))
                (new / "texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return folder


def _write_model(folder: Path) -> None:
    """Write a Llama over bytes. Its weights are made of integers, so they have the same bits on every machine."""
    import numpy as np
    import torch
    from safetensors.torch import save_file
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

    from zoray.model.weights.quiet import quiet

    tokens = ["</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
    with quiet(), torch.no_grad():
        settings = AutoConfig.for_model("llama", vocab_size=len(tokens), bos_token_id=None, eos_token_id=0, **sizes)
        model = AutoModelForCausalLM.from_config(settings)  # type: ignore[no-untyped-call]
        bits = np.random.Philox(0)
        for matrix in (parameter for parameter in model.parameters() if parameter.dim() == 2):
            integers = (bits.random_raw(matrix.numel()) % 255).astype(np.float32) - 127
            matrix.copy_(torch.from_numpy(integers / 2048).view_as(matrix))
        # The model's own `save_pretrained` writes nothing in any shard but the first, and each machine needs the files.
        save_file(model.state_dict(), folder / "model.safetensors", {"format": "pt"})
        settings.architectures = [type(model).__name__]
        settings.save_pretrained(folder)
        PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>").save_pretrained(folder)  # type: ignore[no-untyped-call]
