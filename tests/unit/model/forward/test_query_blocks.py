"""Attention in blocks of queries gives what eager attention gives, without a tensor of all pairs of tokens."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from tests.support.families import FAMILIES, make_family
from tests.support.run_builder import write_config
from tests.support.tensor_sizes import Largest
from zoray.model.forward import query_blocks
from zoray.model.forward.query_blocks import IN_BLOCKS, attend_in_blocks
from zoray.run_file.load import load
from zoray.step.loading.load import load_model, load_placed, make_replica


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_blocks, "WHOLE_ROW", 16)
    monkeypatch.setattr(query_blocks, "QUERY_BLOCK", 8)


def eager_and_in_blocks(family: str) -> tuple[Any, Any]:
    if family not in transformers.CONFIG_MAPPING:
        pytest.skip(f"this version of transformers has no {family}")
    torch.manual_seed(0)
    keys = FAMILIES["gpt-oss"][1] | {"initializer_range": 0.3}
    if family == "mimo_v2_flash":
        keys |= {"head_dim": 12, "v_head_dim": 8, "n_routed_experts": 4, "moe_intermediate_size": 16}
    settings = transformers.AutoConfig.for_model(family, **keys)
    eager = transformers.AutoModelForCausalLM.from_config(settings, attn_implementation="eager").eval()
    in_blocks = copy.deepcopy(eager)
    attend_in_blocks(in_blocks)
    assert (eager.config._attn_implementation, in_blocks.config._attn_implementation) == ("eager", IN_BLOCKS)
    return eager, in_blocks


def padded(length: int) -> dict[str, torch.Tensor]:
    """Return a full row, and rows that are padded on the left and on the right."""
    tokens = torch.randint(4, 36, (3, length), generator=torch.Generator().manual_seed(0))
    mask = torch.ones_like(tokens)
    mask[1, : length // 3] = 0
    mask[2, length // 2 :] = 0
    return {"input_ids": tokens, "attention_mask": mask}


def logits_and_gradients(model: Any, batch: dict[str, torch.Tensor]) -> Any:
    logits = model(**batch, use_cache=False).logits[batch["attention_mask"].bool()]
    return logits, torch.autograd.grad(logits.square().mean(), list(model.parameters()), materialize_grads=True)


@pytest.mark.slow
@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("family", query_blocks._FAMILIES)
def test_long_rows_are_close_to_eager_attention_and_short_ones_equal(family: str) -> None:
    models = eager_and_in_blocks(family)
    for length, allowed in ((16, 0.0), (43, 1e-4)):
        expected, found = (logits_and_gradients(model, padded(length)) for model in models)
        torch.testing.assert_close(found, expected, atol=allowed, rtol=allowed)


@pytest.mark.usefixtures("small_blocks")
def test_a_long_part_continues_a_cache() -> None:
    eager, in_blocks = eager_and_in_blocks("gpt_oss")
    tokens = padded(60)["input_ids"]
    with torch.no_grad():
        first = in_blocks(tokens[:, :27], use_cache=True)
        name = "cache" if "cache" in first else "past_key_values"  # transformers has renamed it
        found = in_blocks(tokens[:, 27:], **{name: first[name]}).logits
        torch.testing.assert_close(found, eager(tokens).logits[:, 27:], atol=1e-4, rtol=1e-4)


@pytest.mark.slow
def test_a_long_row_neither_makes_nor_keeps_all_pairs() -> None:
    _, model = eager_and_in_blocks("gpt_oss")
    length = 1024
    kept = {}

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        kept[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor.detach()

    with Largest() as largest:
        with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            loss = model.model(padded(length)["input_ids"][:1], use_cache=False).last_hidden_state.sum()
        loss.backward()
    assert largest.elements < length**2 / 2
    assert sum(kept.values()) < 4 * 4 * length**2  # eager attention keeps over 16 such matrices


@pytest.mark.slow
@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("memory", ["resident", "streamed"])
def test_a_replica_gets_the_gradient_of_eager_attention(memory: str, tmp_path: Path) -> None:
    keys = {"optimizer": "muon", "trainable": "sinks|_proj.weight", "memory": {"kind": memory}}
    path = write_config(tmp_path, base=make_family("gpt-oss", tmp_path), **keys)
    batch = padded(43)
    batch["labels"] = batch["input_ids"].masked_fill(
        batch["attention_mask"].cumsum(1) * batch["attention_mask"] < 2, -100
    )
    gradients = []
    config = load(path)
    for attention in ("eager", IN_BLOCKS):
        model, store = load_placed(config)
        assert model.config._attn_implementation == IN_BLOCKS
        model.config._attn_implementation = attention
        replica = make_replica(config, model, b"", memory=store)
        ranks = [(spec.rows, spec.cols) for spec in replica.layout.specs]
        gradients.append(replica.backward_runner(batch).backward(0, batch, ranks)[1].sketches)
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=1e-4)
    load_model(load(path)).save_pretrained(tmp_path / "saved")
    assert IN_BLOCKS not in (tmp_path / "saved" / "config.json").read_text()
