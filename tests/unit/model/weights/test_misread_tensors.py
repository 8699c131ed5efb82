"""A checkpoint gives the weights that it means, or is refused. A stored run keeps its own, with a warning."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from tests.support.configs import with_traits
from tests.support.four_bits import in_fp8, model_keys
from tests.support.integer_checkpoints import SCHEMES, set_keys, write_integers
from tests.support.paths import MODEL
from tests.support.prompts import opened
from tests.support.reward_model import TASK, classifier
from tests.support.run_builder import write_config
from tests.support.tiny_models import make_model
from zoray.errors import ModelError
from zoray.model.forward.packed_weights import formats_of
from zoray.model.weights.checkpoint import load_checkpoint
from zoray.model.weights.integer_formats import StoredMatrix
from zoray.model.weights.schemes import stored_scheme
from zoray.run_file.load import load
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_placed

pytestmark = pytest.mark.slow

WEIGHTS = "model.safetensors"
LAYER = "model.layers.1.mlp.up_proj"
FP8 = {"quant_method": "fp8"}


def configured(model: Path, **keys: Any) -> Any:
    return load(write_config(model.parent, base=str(model), trainable="lora", dtype="float32", **keys))


def loaded(model: Path, *traits: Trait, **keys: Any) -> Any:
    return load_checkpoint(with_traits(configured(model, **keys), *traits).model_keys).model


def tensors_of(model: Path) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in load_file(model / WEIGHTS).items()}


def with_layer(folder: Path, dtype: torch.dtype, *scales: str) -> Path:
    model = make_model("llama", folder)
    tensors = tensors_of(model) | {f"{LAYER}.{scale}": torch.tensor(0.5) for scale in scales}
    save_file(tensors | {f"{LAYER}.weight": tensors[f"{LAYER}.weight"].to(dtype)}, model / WEIGHTS)
    return model


@pytest.mark.parametrize(
    ("dtype", "scales", "scheme", "keys"),
    [
        (torch.float8_e4m3fn, ["weight_scale"], None, {}),
        (torch.float8_e4m3fn, ["weight_scale"], None, {"memory": {"kind": "streamed"}}),
        (torch.float8_e5m2, [], None, {"quantization": {"bits": 8}}),
        (torch.int8, ["unheard_of"], None, {}),
        (torch.bfloat16, ["weight_scale_inv"], None, {}),
        (torch.float8_e4m3fn, ["activation_scale"], FP8, {}),
        (torch.float8_e4m3fn, ["weight_scale", "weight_scale_2"], FP8, {}),
        (torch.float8_e4m3fn, ["weight_scale", "pre_quant_scale"], FP8, {}),
        (torch.float8_e4m3fn, ["weight_scale_inv"], SCHEMES["awq"], {}),
    ],
)
def test_what_no_scheme_uses_is_refused(tmp_path: Path, dtype: Any, scales: Any, scheme: Any, keys: Any) -> None:
    model = with_layer(tmp_path, dtype, *scales)
    if scheme:
        set_keys(model, quantization_config=scheme)
    with pytest.raises(ModelError, match=f"misread: {LAYER}"):
        load_placed(configured(model, **keys))


@pytest.mark.parametrize(
    ("form", "change"),
    [
        ("w8a8", {"ignore": [LAYER]}),
        ("w8a8", {"quantization_status": "initialized"}),
        ("int8", {"llm_int8_skip_modules": [LAYER]}),
        ("int8", None),
        ("nf4", None),
        ("groups", None),
        ("gptq", None),
    ],
)
def test_a_scheme_that_is_wrong_or_lost_is_refused(tmp_path: Path, form: str, change: Any) -> None:
    model = Path(model_keys(form, tmp_path)["base"])
    set_keys(model, quantization_config=change and stored_scheme(configured(model).model_keys) | change)
    with pytest.raises(ModelError, match=r"_proj"):
        loaded(model)


def test_layers_that_are_cut_and_scales_of_activations_do_not_matter(tmp_path: Path) -> None:
    assert len(loaded(with_layer(tmp_path / "cut", torch.int8, "weight_scale"), layers=1).model.layers) == 1
    model = with_layer(tmp_path, torch.float32, "input_scale", "k_scale")
    assert "k_scale" in load_checkpoint(configured(model).model_keys).notes[0]


def test_a_stored_run_keeps_unscaled_weights(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    model = with_layer(tmp_path, torch.float8_e4m3fn, "weight_scale")
    weight = loaded(model, Trait.MISREAD_CHECKPOINT).get_submodule(LAYER).weight
    assert torch.equal(weight, tensors_of(model)[f"{LAYER}.weight"].float()) and LAYER in caplog.text


@pytest.mark.parametrize(("family", "width"), [("llama", 960), ("llama", 576), ("mixtral", 960)])
def test_the_last_block_of_fp8_may_be_smaller(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, family: str, width: int
) -> None:
    plain = make_model(family, tmp_path, intermediate_size=width)
    save_file(in_fp8(plain, tmp_path / "fp8", (128, 128)), plain / WEIGHTS)
    meant = loaded(plain).state_dict()
    torch.testing.assert_close(loaded(tmp_path / "fp8").state_dict(), meant, atol=0, rtol=0)
    if (family, width) == ("llama", 960):
        stored = tensors_of(tmp_path / "fp8")
        misread = stored[f"{LAYER}.weight"].float() * stored[f"{LAYER}.weight_scale_inv"].repeat_interleave(120, 0)
        assert torch.equal(loaded(tmp_path / "fp8", Trait.MISREAD_CHECKPOINT).get_submodule(LAYER).weight, misread)
        assert "misread" in caplog.text


def test_the_last_block_of_compressed_tensors_may_be_smaller(tmp_path: Path) -> None:
    plain = make_model("llama", tmp_path, intermediate_size=960)
    model = tmp_path / "fp8"
    save_file(in_fp8(plain, model, (128, 128)), plain / WEIGHTS)
    save_file({name.removesuffix("_inv"): tensor for name, tensor in tensors_of(model).items()}, model / WEIGHTS)
    weights = {"num_bits": 8, "type": "float", "strategy": "block", "block_structure": [128, 128]}
    groups = {"all": {"targets": ["Linear"], "weights": weights}}
    scheme = {"format": "float-quantized", "config_groups": groups, "ignore": ["lm_head"]}
    set_keys(model, quantization_config=SCHEMES["actorder"] | scheme)
    torch.testing.assert_close(loaded(model).state_dict(), loaded(plain).state_dict(), atol=0, rtol=0)


@pytest.mark.parametrize(
    ("bits", "quantizer", "words", "zeros"),
    [
        (4, ["gptqmodel:7.7.0"], [0x7777776F], [0] + [8] * 7),
        (4, ["optimum:1.24.0"], [0x7777777F], [0] + [8] * 7),
        (2, "gptqmodel:0.9.9", [0x55555553], [0] + [2] * 15),
        (8, ["optimum:1.24.0", "gptqmodel:2.2.0"], [0x7F7F7EFF], [0] + [128] * 3),
        (3, ["gptqmodel:6.0.3"], [0x00000000, 0xB6DB6DB7, 0x49249249], [4] * 32),
        (3, ["gptqmodel:7.0.0"], [0xDB6DB6DF, 0xB6DB6DB6, 0x6DB6DB6D], [0] + [4] * 31),
    ],
)
def test_zero_points_are_read_as_their_library_wrote_them(bits: int, quantizer: Any, words: Any, zeros: Any) -> None:
    parts = {
        "qweight": torch.zeros(bits, len(zeros), dtype=torch.int32),
        "qzeros": torch.tensor([words]).int(),
        "scales": torch.ones(1, len(zeros)),
    }
    matrix = StoredMatrix(parts, {"quant_method": "gptq", "meta": {"quantizer": quantizer}})
    assert matrix.zero_points().tolist() == [zeros]


def test_only_a_new_run_has_the_zero_points_of_gptqmodel(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def weight(*traits: Trait) -> torch.Tensor:
        layer = loaded(model, *traits).get_submodule(LAYER)
        return formats_of(layer)["weight"].unpack(layer.weight)

    model = tmp_path / "gptq"
    meant = write_integers(make_model("llama", tmp_path), "gptq_v2", model, LAYER)[f"{LAYER}.weight"]
    tensors = tensors_of(model)
    tensors[f"{LAYER}.qzeros"] -= 0x11111111
    save_file(tensors, model / WEIGHTS)
    set_keys(model, quantization_config=SCHEMES["gptq"])
    by_field = weight()
    set_keys(model, quantization_config=SCHEMES["gptq"] | {"meta": {"quantizer": ["gptqmodel:5.0.0"]}})
    assert torch.equal(weight(), meant) and not torch.equal(by_field, meant)
    assert torch.equal(weight(Trait.MISREAD_CHECKPOINT), by_field) and "misread" in caplog.text


def test_symmetric_gptq_under_the_wrong_format_is_refused(tmp_path: Path) -> None:
    model = tmp_path / "gptq"
    write_integers(make_model("llama", tmp_path), "gptq", model)
    tensors = tensors_of(model)
    tensors[f"{LAYER}.qzeros"].fill_(0x77777777)
    save_file(tensors, model / WEIGHTS)
    set_keys(model, quantization_config=SCHEMES["gptq"] | {"sym": True})
    loaded(model)
    set_keys(model, quantization_config=SCHEMES["gptq_v2"] | {"sym": True})
    with pytest.raises(ModelError, match=LAYER):
        loaded(model)


def started(folder: Path, task: dict[str, Any], **keys: Any) -> Any:
    scorer = opened(folder, [{"prompt": "a"}], TASK | task, **keys)[1].objective.scoring.scorers[0]
    scorer.start(torch.device("cpu"))
    return scorer


def test_an_unscaled_teacher_or_reward_model_is_refused(tmp_path: Path) -> None:
    classifier(tmp_path / "plain")
    for plain, name in ((MODEL, "teacher"), (tmp_path / "plain", "scorer")):
        in_fp8(plain, tmp_path / name)
        set_keys(tmp_path / name, quantization_config=None)
    with pytest.raises(ModelError, match="misread") as of_teacher:
        started(tmp_path, {}, teacher=str(tmp_path / "teacher"), method=None, optimizer="adamw", trainable="lora")
    with pytest.raises(ModelError, match="misread") as of_reward:
        started(tmp_path, {"reward": str(tmp_path / "scorer")})
    assert (of_teacher.value.where, of_reward.value.where) == ("teacher", "task.reward")


@pytest.mark.parametrize("form", ["fp8", "fp8 blocks", "gptq"])
def test_a_quantized_reward_model_gives_the_plain_reward(tmp_path: Path, form: str) -> None:
    plain = tmp_path / "plain"
    stored = tmp_path / "stored"
    classifier(plain)
    blocks = (12, 20) if form == "fp8 blocks" else None
    save_file(write_integers(plain, form, stored) if form == "gptq" else in_fp8(plain, stored, blocks), plain / WEIGHTS)
    rewards = [started(tmp_path, {"reward": str(model)})._result("a fine day") for model in (stored, plain)]
    assert rewards[0] == pytest.approx(rewards[1], abs=1e-5)
