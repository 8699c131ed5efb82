"""Places in the checkout."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

MODEL = ROOT / "tests" / "model"
"""A tiny trained model with its tokenizer."""

VLLM = ROOT / ".venv-vllm" / ".stamp"
"""Exists once `make vllm` has installed vLLM."""
