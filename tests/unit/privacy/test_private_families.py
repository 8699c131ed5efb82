"""In every family, a row adds its own clipped gradient to a private sum, and changes that of no other row."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.families import FAMILIES, make_family
from tests.support.local_run import LocalRun
from tests.support.private_runs import alone, shares_passes, vectors
from tests.support.run_builder import write_config
from tests.support.tiny_models import SENTENCES, VOCABULARY
from zoray.model.forward.batch import Batch
from zoray.run_file.load import load
from zoray.step.gradients.curator import RADIUS, clipped_sum

pytestmark = pytest.mark.slow

_LONG_ROPE = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [1.0, 4.0, 16.0, 32.0]}
_SIZES = {"vocab_size": VOCABULARY, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}

OTHERS: dict[str, tuple[str, dict[str, Any]]] = {
    "Phi-3 with LongRoPE": (
        "Phi3ForCausalLM",
        FAMILIES["Phi-4"][1]
        | {"rope_parameters": _LONG_ROPE, "original_max_position_embeddings": 32, "max_position_embeddings": 128},
    ),
    "FNet": ("FNetForSequenceClassification", _SIZES),
    "RoBERTa": ("RobertaForSequenceClassification", _SIZES | {"num_attention_heads": 4, "max_position_embeddings": 65}),
}
"""LongRoPE chooses its frequencies by the width of a batch, and FNet has no mask. RoBERTa takes 63 tokens here."""

SHARE_PASSES = {"Llama 3", "Qwen3", "Phi-3 with LongRoPE", "RoBERTa"}
LENGTHS = [2, 5, 5, 17, 18, 18]
LONG = 63


def private_run(family: str, folder: Path) -> LocalRun:
    """Return a private run of LoRA, with adapters that are not zero."""
    rows = [{"text": text, "label": number % 2} for number, text in enumerate(SENTENCES)]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    classifies = FAMILIES[family][0].endswith("Classification")
    task = {"labels": ["bad", "good"]} if classifies else {"prompt": "a film"}
    path = write_config(
        folder,
        kind="classification" if classifies else "causal_lm",
        base=make_family(family, folder),
        task={**task, "train": "rows.jsonl", "eval": None, "max_length": LONG},
        optimizer="adamw",
        trainable="lora",
        batch_size=8,
        per_pass_batch_size=8,
        privacy={"epsilon": 2},
    )
    run = LocalRun(load(path))
    assert run.header["sketches"]
    for name, parameter in run.model.named_parameters():
        if ".lora_B." in name:
            parameter.data.normal_(std=0.02)
    return run


def example(run: LocalRun, length: int) -> Batch:
    tokens = torch.randint(6, VOCABULARY, (1, length))
    labels = tokens[:, 0] % 2 if run.task.num_labels else tokens
    return {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": labels}


@pytest.mark.every(3)
@pytest.mark.parametrize("family", [*FAMILIES, *OTHERS])
def test_a_long_row_moves_the_sum_by_at_most_the_clip(family: str, tmp_path: Path, monkeypatch: Any) -> None:
    if family in OTHERS:
        monkeypatch.setitem(FAMILIES, family, OTHERS[family])
    run = private_run(family, tmp_path)
    short = [example(run, length) for length in LENGTHS]
    long = example(run, LONG)
    size = run.replica.layout.numel

    def total(examples: list[Batch]) -> torch.Tensor:
        return clipped_sum(vectors(run, examples), size, 1e-4).double()

    move = total([long, *short]) - total(short)
    assert 0.99 * RADIUS < move.norm() <= RADIUS
    own = clipped_sum([alone(run, long)], size, 1e-4)
    assert (move - own).norm() <= 1e-3 * RADIUS
    if family in SHARE_PASSES | {"FNet"}:
        assert shares_passes(run) == (family in SHARE_PASSES)
