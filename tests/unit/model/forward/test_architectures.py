"""Hugging Face models: perturbed losses equal those of a copy whose weights were really perturbed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.architectures import (
    MODELS,
    MORE_MODELS,
    batch_for,
    check,
    make,
)
from zoray.model.replica import Replica

QUICK = ("llama", "bert", "t5")
EVERY = [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in MODELS | MORE_MODELS]


def load(make: Callable[[], Any], folder: Path, dtype: torch.dtype = torch.float32) -> Any:
    """A random model, saved and loaded as a user would."""
    torch.manual_seed(0)
    model = make()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter) * 0.05)
    model.save_pretrained(folder)
    return type(model).from_pretrained(folder, dtype=dtype)


@pytest.mark.slow
@pytest.mark.every(3)
@pytest.mark.parametrize("name", EVERY)
def test_perturbed_losses_are_those_of_perturbed_weights(name: str) -> None:
    _, by_row, chunked = (MODELS | MORE_MODELS)[name]
    model = make(name)
    replica, batch = Replica(model, run_seed=5), batch_for(model)
    before = replica.digest()
    checked = replica.run_self_check(batch)
    assert (checked.by_row, checked.chunked) == (by_row, chunked), checked.reasons
    check(model, replica, batch)
    # As many tokens as rows of both signs, or of three: shapes that say nothing.
    for rows, length in ((2, 4), (3, 6), (3, 9), (1, 5)):
        check(model, replica, batch_for(model, rows, length))
    assert replica.digest() == before
    assert not any("forward" in module.__dict__ for module in model.modules())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt2", "llama", "mamba"])
def test_half_precision(name: str) -> None:
    """It rounds every activation, so slopes agree with those of float32 only as far as that."""
    exact, half = Replica(make(name)), Replica(make(name, torch.bfloat16))
    batch = batch_for(exact.model)
    slopes = torch.tensor([[replica.probe(0, k, batch, 0.05).slope for k in range(10)] for replica in (exact, half)])
    assert float(torch.corrcoef(slopes)[0, 1]) > 0.97
