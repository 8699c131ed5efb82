"""A replica starts as the plain model, or not at all; and it says which weights are not the checkpoint's."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import zoray.step.loading.load
from tests.support.replicas import start_replica
from tests.support.tiny_models import make_model
from zoray.errors import ModelError
from zoray.model.forward import model_loss
from zoray.model.replica import Replica
from zoray.shards.base import own_part

LORA = {"lora": {"r": 1}}


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(make_model("llama", tmp_path_factory.mktemp("base"), hidden_size=64, intermediate_size=64))


def scale(model: Any, factor: float) -> None:
    weight = next(p for name, p in model.named_parameters() if name.endswith("1.mlp.down_proj.weight"))
    own_part(weight).values.mul_(factor)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("run_self_check", {}),
        ("base_digest", {"trainable": LORA}),
        pytest.param("base_digest", {"estimator": "backprop", "memory": {"kind": "streamed"}}, marks=pytest.mark.slow),
    ],
)
def test_damage_by_a_check_stops_the_start(
    base: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, keys: dict[str, Any]
) -> None:
    assert start_replica(tmp_path, base=base, **keys).trainable
    original = getattr(Replica, method)

    def damaging(self: Replica, *args: Any) -> Any:
        scale(self.model, 30)
        return original(self, *args)

    monkeypatch.setattr(Replica, method, damaging)
    with pytest.raises(ModelError, match=r"its loss is .* plain model is .*1\.mlp\.down_proj\.weight"):
        start_replica(tmp_path, base=base, **keys)


@pytest.mark.slow
def test_damage_that_the_rounding_of_a_loss_hides(base: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zoray.step.loading.load, "align", lambda model: scale(model, 1.01))
    with pytest.raises(ModelError, match=r"changed: model\.layers\.1\.mlp\.down_proj\.weight"):
        start_replica(tmp_path, base=base, dtype="bfloat16")


@pytest.mark.slow
def test_a_wrong_fast_path_stops_the_start(base: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    right = model_loss._outputs_of
    monkeypatch.setattr(model_loss, "_outputs_of", lambda head: lambda x, row: right(head)(5 * x, row))
    with pytest.raises(ModelError, match="its loss is"):
        start_replica(tmp_path, base=base, trainable=LORA)


@pytest.mark.slow
def test_damaged_4_bit_weights_stop_the_start(base: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scales of the blocks are no parameters, so only the outputs show it."""
    original = Replica.base_digest

    def damaging(self: Replica, by_index: bool) -> int:
        for parameter in self.model.parameters():
            if hasattr(parameter, "quant_state"):
                parameter.quant_state.absmax *= 2
        return original(self, by_index)

    monkeypatch.setattr(Replica, "base_digest", damaging)
    with pytest.raises(ModelError, match="plain model"):
        start_replica(tmp_path, base=base, trainable=LORA, quantization={"bits": 4})


@pytest.mark.slow
def test_8_bit_weights_start(base: str, tmp_path: Path) -> None:
    assert start_replica(tmp_path, base=base, trainable=LORA, quantization={"bits": 8}).trainable


@pytest.mark.slow
def test_weights_that_are_left_out_or_new_are_named(tmp_path: Path) -> None:
    base = str(make_model("bert", tmp_path))
    warnings = start_replica(tmp_path, base=base, kind="classification", layers=1, trainable="head").warnings
    (new,), (left_out,) = ([text for text in warnings if word in text] for word in ("newly initialized", "left out"))
    assert "classifier" not in new and "bert.pooler.dense" in new
    assert "cls.predictions" in left_out and "bert.encoder.layer.1.*" in left_out and "layer.0" not in left_out
