"""No way of loading a model lets transformers put a kernel from the hub into it. Nothing here contacts the hub."""

import json

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from transformers.integrations import hub_kernels

from tests.support.configs import inheriting, model_config
from tests.support.tiny_models import make_model
from zoray.errors import ModelError
from zoray.model.weights.checkpoint import load_checkpoint, load_export, meta_model
from zoray.schema.traits import Trait
from zoray.step.engines.dequantizing import load_quantized


def with_scheme(folder, scheme):
    file = folder / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"quantization_config": scheme}))
    return folder


LOADERS = {
    "plain": lambda folder: load_checkpoint(model_config(folder).model_keys),
    "4 bits": lambda folder: load_checkpoint(
        model_config(folder, trainable="lora", quantization={"bits": 4}).model_keys
    ),
    "export": lambda folder: load_export(model_config(folder).model_keys, folder),
    "quantized": lambda folder: load_quantized(model_config(with_scheme(folder, {"quant_method": "fp8"})).model_keys),
}


@pytest.mark.parametrize("loader", LOADERS)
def test_transformers_is_told_to_use_none(loader, tmp_path, monkeypatch):
    plain = transformers.PreTrainedModel.from_pretrained.__func__
    used = []

    def on_by_default(cls, *arguments, use_kernels=True, **keywords):  # as from transformers 5.25 on
        return plain(cls, *arguments, use_kernels=use_kernels, **keywords)

    monkeypatch.setattr(transformers.PreTrainedModel, "from_pretrained", classmethod(on_by_default))
    monkeypatch.setattr(transformers.PreTrainedModel, "set_use_kernels", lambda _, on, *rest: used.append(on))
    LOADERS[loader](make_model("llama", tmp_path))
    assert used == [False]


@pytest.mark.parametrize("load", [load_checkpoint, meta_model])
def test_a_layer_that_asks_for_a_kernel_itself_gets_none(load, tmp_path, monkeypatch):
    from transformers.models.rwkv import modeling_rwkv

    settings = transformers.RwkvConfig(vocab_size=16, hidden_size=8, num_hidden_layers=2)
    transformers.RwkvForCausalLM(settings).save_pretrained(tmp_path)
    asked = []

    def download(name, **_):
        asked.append(name)

    monkeypatch.setattr(hub_kernels, "get_kernel", download, raising=False)
    for name in ("is_ninja_available", "is_torch_cuda_available", "is_kernels_available"):
        monkeypatch.setattr(modeling_rwkv, name, lambda: True)
    load(model_config(tmp_path).model_keys)
    assert not asked
    transformers.RwkvForCausalLM(settings)  # the user's own models are left alone
    assert asked


def test_an_fp8_checkpoint_has_plain_layers_where_a_gpu_could_run_it(tmp_path, monkeypatch):
    folder = with_scheme(make_model("llama", tmp_path), {"quant_method": "fp8", "weight_block_size": [4, 4]})
    tensors = load_file(folder / "model.safetensors")
    for name in [name for name in tensors if name.endswith("_proj.weight")]:
        tensors[name] = tensors[name].to(torch.float8_e4m3fn)
        tensors[f"{name}_scale_inv"] = torch.full([size // 4 for size in tensors[name].shape], 2.0)
    name = "model.layers.0.mlp.up_proj.weight"
    save_file(tensors, folder / "model.safetensors")
    # It would dequantize for lack of a GPU.
    quantizer = "transformers.quantizers.quantizer_finegrained_fp8.FineGrainedFP8HfQuantizer"
    monkeypatch.setattr(f"{quantizer}.validate_environment", lambda *_, **__: None)
    layer = load_checkpoint(model_config(folder).model_keys).model.model.layers[0].mlp.up_proj
    assert type(layer) is torch.nn.Linear and torch.equal(layer.weight, 2 * tensors[name].float())
    stored = model_config(folder, **inheriting(Trait.STORED_FORMAT, Trait.LIBRARY_READING, Trait.MISREAD_CHECKPOINT))
    of_a_stored_run = load_checkpoint(stored.model_keys).model.model.layers[0].mlp.up_proj
    assert of_a_stored_run.weight.dtype == torch.float8_e4m3fn


def test_a_format_that_runs_only_with_a_kernel_is_refused(tmp_path):
    folder = with_scheme(make_model("llama", tmp_path), {"quant_method": "nvfp4"})
    with pytest.raises(ModelError, match="nvfp4"):
        load_checkpoint(model_config(folder).model_keys)


def test_experts_do_not_take_the_kernel_that_their_config_names(tmp_path):
    file = make_model("mixtral", tmp_path) / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"experts_implementation": "sonicmoe"}))
    model = load_checkpoint(model_config(file.parent).model_keys).model
    assert model.config._experts_implementation != "sonicmoe" and model(torch.tensor([[5, 6]])).logits.isfinite().all()
