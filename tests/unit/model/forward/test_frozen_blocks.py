"""Blocks below the first trained layer run once for both signs of a direction."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from tests.support.architectures import MODELS, MORE_MODELS, batch_for, make
from zoray.model.replica import Replica
from zoray.shards.blocks import transformer_blocks


def with_last_block_trained(name: str) -> Any:
    model = make(name).requires_grad_(False)
    for block in transformer_blocks(model)[-1:] or [model]:
        block.requires_grad_(True)
    return model


def rows_of_first_block(model: Any, one_sided: bool = False) -> int:
    """How many rows the first block of a Llama computes in a pass of 4 directions with 3 examples each."""
    replica, rows = Replica(model), list[int]()
    batches = [batch_for(model, 3, 5)] * 4 if one_sided else [batch_for(model, 3, 5 + k) for k in range(4)]
    replica.run_self_check(batches[0])
    model.model.layers[0].mlp.register_forward_hook(lambda *call: rows.append(len(call[-1])))
    replica.run_pass(0, range(4), batches, 1e-2, one_sided=one_sided)
    return rows[0]


@pytest.mark.parametrize(("one_sided", "rows"), [(False, 12), (True, 3)])
def test_a_frozen_block_reads_each_example_once(one_sided: bool, rows: int) -> None:
    assert rows_of_first_block(with_last_block_trained("llama"), one_sided) == rows


def test_a_frozen_block_above_a_trained_layer_reads_both_signs() -> None:
    model = with_last_block_trained("llama")
    model.get_input_embeddings().requires_grad_(True)
    assert rows_of_first_block(model) == 24


def test_a_block_that_hands_on_tensors_besides_its_output_reads_both_signs() -> None:
    model, kept = with_last_block_trained("llama"), list[torch.Tensor]()
    model.model.layers[0].mlp.register_forward_hook(lambda *call: kept.append(call[-1]))
    model.model.layers[-1].mlp.register_forward_hook(lambda *call: call[-1] + kept[-1])
    assert rows_of_first_block(model) == 24


def test_a_block_that_looks_up_rows_by_their_position_reads_both_signs() -> None:
    model, kept = with_last_block_trained("llama"), list[torch.Tensor]()
    model.get_input_embeddings().register_forward_hook(lambda *call: kept.append(call[-1]))
    model.model.layers[0].mlp.register_forward_hook(lambda *call: call[-1] + kept[-1][: len(call[-1])])
    assert rows_of_first_block(model) == 24


@pytest.mark.every(3)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "llama" else pytest.mark.slow) for name in MODELS | MORE_MODELS]
)
def test_slopes_are_those_of_running_every_row(name: str) -> None:
    model = with_last_block_trained(name)
    shared, plain = Replica(model), Replica(model)
    for replica in (shared, plain):
        replica.run_self_check(batch_for(model))
    assert shared.probers.checked.shared_blocks or not shared.self_check.by_row
    plain.probers.checked.shared_blocks = []
    for shapes in ([(1, 5)], [(2, 4)], [(2, 8), (2, 6)], [(3, 6), (1, 5)]):
        batches = [batch_for(model, *shape) for shape in shapes]
        found, expected = (each.run_pass(0, range(len(shapes)), batches, 1e-2) for each in (shared, plain))
        assert [each.slope for each in found] == pytest.approx([each.slope for each in expected], rel=1e-3, abs=1e-3)
