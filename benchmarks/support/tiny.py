"""The option `--tiny`: a whole benchmark on the tests' model and made-up rows, to show that its script works."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterable, Mapping
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.support.common import ROOT

KEYS = ("max_steps=2", "max_eval_samples=4", "trainable_tokens=[]")
"""Overrides that make a run short. The model's new tokens stay frozen, as they do in TRL."""

_POSITIONS = 1024  # a tool's schema takes several hundred tokens


def add_option(parser: argparse.ArgumentParser) -> None:
    """Add `--tiny` to a benchmark's options."""
    text = "run a few steps on tests/model, and leave RESULTS.md as it is; the figures mean nothing"
    parser.add_argument("--tiny", action="store_true", help=text)


def chat_model(folder: Path, seed: int = 0) -> str:
    """Save tests/model with Qwen2.5's chat template and more positions, and return its path. The seed draws those."""
    from trl.chat_template_utils import qwen2_5_chat_template

    source = ROOT / "tests" / "model"
    tokenizer = AutoTokenizer.from_pretrained(source, model_max_length=_POSITIONS)
    tokenizer.add_tokens(["<|im_start|>"], special_tokens=True)
    tokenizer.add_special_tokens({"eos_token": "<|im_end|>"})
    tokenizer.chat_template = qwen2_5_chat_template
    tokenizer.save_pretrained(folder)
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_pretrained(
        source, n_positions=_POSITIONS, eos_token_id=tokenizer.eos_token_id, ignore_mismatched_sizes=True
    )
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    model.generation_config.eos_token_id = tokenizer.eos_token_id
    model.save_pretrained(folder)
    return str(folder)


def write_rows(path: Path, rows: Iterable[Mapping[str, object]]) -> None:
    """Write a JSONL file, and make its folder."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
