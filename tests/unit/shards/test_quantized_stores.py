"""Quantized weights give the same run wherever they wait, and a CPU handles them in pieces with the library's bits."""

from __future__ import annotations

import logging
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from tests.support.quantized_stores import checked_and_trained, quantized_config, trained
from tests.support.run_builder import write_config
from tests.support.tiny_models import make_model
from zoray.model.weights import bnb_cpu
from zoray.model.weights.bnb import quantized_layers
from zoray.model.weights.bnb_layers import count_weights
from zoray.run_file.load import load
from zoray.schema.traits import Trait
from zoray.shards.disk import is_on_disk
from zoray.shards.streamed import Streamed
from zoray.step.loading.load import load_model, load_placed

SIZES = {"hidden_size": 64, "intermediate_size": 192, "num_attention_heads": 2, "head_dim": 32}
STREAMED = {"kind": "streamed"}


@pytest.fixture
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """The MLPs of the tiny models have two pieces, of which the last is smaller."""
    monkeypatch.setattr(bnb_cpu, "_PIECE", 1 << 13)
    monkeypatch.setattr(bnb_cpu, "_LARGEST_PIECE", 1 << 13)


@pytest.mark.every(9)
@pytest.mark.slow
@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize(
    ("kind", "on_disk", "keys"),
    [
        ("llama", True, {"dtype": "bfloat16"}),
        ("llama", False, {"optimizer": "spsa"}),
        ("llama", False, {"traits": [Trait.STORED_FORMAT], "quantization": {"bits": 4, "type": "fp4"}}),
        ("gpt2", True, {"optimizer": "spsa", "traits": [Trait.LIBRARY_INITIALIZATION, Trait.QUANTIZED_HEAD]}),
        ("mixtral", True, {}),
        ("gpt2", False, {"bits": 8}),
        ("llama", True, {"bits": 8, "optimizer": "spsa", "dtype": "bfloat16"}),
    ],
)
def test_streamed_weights_give_the_ledger_of_resident_ones(
    tmp_path: Path, kind: str, on_disk: bool, keys: dict[str, Any]
) -> None:
    base = make_model(kind, tmp_path, **(SIZES if kind == "llama" else {}))
    memory = STREAMED | ({"nvme_path": str(tmp_path / "disk")} if on_disk else {})
    resident = checked_and_trained(quantized_config(tmp_path, base, **keys))
    assert checked_and_trained(quantized_config(tmp_path, base, memory=memory, **keys)) == resident


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 8])
def test_each_weight_and_its_scales_are_on_disk_before_the_next_is_read(tmp_path: Path, bits: int) -> None:
    memory = STREAMED | {"nvme_path": str(tmp_path / "disk")}
    config = quantized_config(tmp_path, make_model("llama", tmp_path, **SIZES), bits, memory=memory)
    read: list[nn.Parameter] = []

    def note(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        if name == "weight" and not parameter.is_meta:
            assert all(map(is_on_disk, read))
            read.append(parameter)

    with register_module_parameter_registration_hook(note):
        model, _ = load_placed(config)
    plain = load_model(config.model_copy(update={"quantization": None}))
    assert count_weights(model) == sum(parameter.numel() for parameter in plain.parameters())
    for layer in quantized_layers(model).values():
        assert layer.weight.element_size() == 1 and is_on_disk(layer.weight)
        assert is_on_disk(layer.weight.quant_state.absmax if bits == 4 else layer.state.SCB)
        assert getattr(layer.weight, "CB", None) is None


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 8])
def test_a_backward_pass_keeps_no_streamed_layer(tmp_path: Path, bits: int, monkeypatch: pytest.MonkeyPatch) -> None:
    base = make_model("llama", tmp_path, **SIZES, num_hidden_layers=6)
    config = quantized_config(tmp_path, base, bits, memory=STREAMED)
    copies: weakref.WeakSet[Any] = weakref.WeakSet()
    counts = []
    fetch = Streamed._fetch

    def counted(store: Streamed, layer: Any) -> list[torch.Tensor]:
        values = fetch(store, layer)
        copies.add(next(value for value in values if value.element_size() == 1).untyped_storage())
        counts.append(len(copies))
        return values

    monkeypatch.setattr(Streamed, "_fetch", counted)
    trained(config, *load_placed(config))
    assert max(counts) == 2


def test_loading_tells_of_its_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("zoray.system.progress._PROGRESS_SECONDS", 0.0)
    monkeypatch.setattr(logging.getLogger("zoray.progress"), "handlers", [caplog.handler])
    load_placed(load(write_config(tmp_path)))
    assert len({record.getMessage() for record in caplog.records if record.name == "zoray.progress"}) > 10


@pytest.mark.slow
@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("kind", ["nf4", "fp4"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_quantizing_in_pieces_gives_the_bits_of_the_library(kind: str, dtype: torch.dtype) -> None:
    from bitsandbytes import functional

    weight = torch.randn(1000, 64, generator=torch.Generator().manual_seed(0))
    levels = functional.get_4bit_type(kind, "cpu").sort().values
    bounds = (levels[1:] + levels[:-1]) / 2
    weight[500] = 1
    weight[500, :45] = torch.cat([bounds, bounds.nextafter(bounds + 1), bounds.nextafter(bounds - 1)])
    weight[501] = 0
    weight[502] *= 1e-39
    weight[503] *= 1e37
    weight = weight.to(dtype)
    packed, state = functional.quantize_4bit(weight, quant_type=kind)
    codes, scales = bnb_cpu._codes_and_scales(weight, kind)
    assert torch.equal(codes, packed) and torch.equal(scales, state.absmax)
    for value in (0.5, torch.nan, torch.inf):
        weight[600, 3] = value
        packed, state = functional.quantize_4bit(weight, quant_type=kind)
        with bnb_cpu.quantizing_in_pieces():
            ours, our_state = functional.quantize_4bit(weight, quant_type=kind)
        assert torch.equal(ours, packed)
        expected = state.as_dict(packed=True)
        torch.testing.assert_close(our_state.as_dict(packed=True), expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.slow
@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize(("dtype", "error"), [("float32", 1e-5), ("bfloat16", 0.01)])
def test_products_in_pieces_are_the_librarys_but_for_rounding(tmp_path: Path, dtype: str, error: float) -> None:
    base = make_model("llama", tmp_path, **SIZES, mlp_bias=True)
    model = load_model(quantized_config(tmp_path, base, dtype=dtype))
    for layer in quantized_layers(model).values():
        if layer.bias is not None:
            layer.bias.data.normal_(std=0.1)
        x = torch.randn(2, 3, layer.in_features).to(getattr(torch, dtype)).requires_grad_()
        ours, theirs = layer(x), type(layer).forward(layer, x)
        delta = torch.randn_like(ours)
        gradients = [torch.autograd.grad(outputs, x, delta)[0] for outputs in (ours, theirs)]
        for actual, expected in ((ours, theirs), gradients):
            assert (actual - expected).norm() <= error * expected.norm()


def test_a_block_that_goes_on_in_the_next_row_keeps_its_scale(tmp_path: Path) -> None:
    base = make_model("llama", tmp_path, **SIZES | {"intermediate_size": 96})
    model = load_model(quantized_config(tmp_path, base))
    layer = next(layer for layer in quantized_layers(model).values() if layer.in_features == 96)
    packed = layer.weight.data
    state = layer.weight.quant_state
    codes = torch.cat([packed >> 4, packed & 15], 1).view(-1, bnb_cpu.BLOCK).long()
    weight = (state.code[codes] * state.absmax[:, None]).view(state.shape)

    inputs = torch.eye(96, requires_grad=True)
    outputs = layer(inputs)
    outputs.sum().backward()
    torch.testing.assert_close(outputs, weight.t())
    torch.testing.assert_close(inputs.grad, weight.sum(0).expand(96, -1))
