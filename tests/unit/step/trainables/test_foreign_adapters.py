"""Adapters of other vocabularies, classes, versions and trainers begin at the logits that `peft` gives them."""

import re
from pathlib import Path

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModel, AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

from launch.runtime.preflight import check_inputs
from tests.support.adapters import assert_same, edit, save_adapter, with_adapter
from tests.support.configs import with_traits
from tests.support.families import exported, load_plain, logits, make_family
from tests.support.local_run import LocalRun
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import VOCABULARY, make_model
from zoray.errors import ModelError
from zoray.run_file.load import load
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_model, load_placed
from zoray.step.rollouts.source import as_reference

pytestmark = pytest.mark.slow

ADAMW = {"optimizer": "adamw", "learning_rate": 0.01}
RESIZED = {
    "frozen": {},
    "adapted": {"target_modules": ["v_proj", "embed_tokens", "lm_head"]},
    "whole": {"modules_to_save": ["embed_tokens", "lm_head"]},
    "half": {"modules_to_save": ["embed_tokens"]},
    "kept tied": {"modules_to_save": ["embed_tokens", "lm_head"], "ensure_weight_tying": True},
    "tokens": {"trainable_token_indices": [5, VOCABULARY]},
    "only tokens": {"trainable_token_indices": [5, VOCABULARY], "with_embeddings": False},
    "only a tokenizer": {"with_embeddings": False},
}
RARER = [form for form in RESIZED if form not in ("frozen", "only tokens")]


def rewrite(adapter, change):
    path = Path(adapter, "adapter_model.safetensors")
    save_file(change({name: tensor.clone() for name, tensor in load_file(path).items()}), path)


def check_continued(adapter, theirs, folder, rows=None, **keys):
    """Train a step, which must begin at another model's logits. Both exports must have the trained ones."""
    run = build_run(folder, base=adapter, max_steps=1, **keys)
    check_inputs(run.config)
    with as_reference(run.model):
        torch.testing.assert_close(logits(run.model), logits(theirs), atol=1e-4, rtol=1e-4)  # peft's new rows are noisy
    assert not torch.equal(logits(run.model), logits(theirs))
    base = load_plain(run.config.model)
    if rows:
        base.resize_token_embeddings(rows, mean_resizing=False)
    result = exported(run, adapter=True)
    assert_same(peft.PeftModel.from_pretrained(base, result), run.model)
    assert_same(load_plain(exported(run)), run.model)
    assert_same(LocalRun(load(write_config(folder / "again", base=str(result)))).replica.model, run.model)


@pytest.mark.every(2)
@pytest.mark.parametrize("is_tied", [True, pytest.param(False, marks=pytest.mark.release)])
@pytest.mark.parametrize(
    "form", ["frozen", "only tokens", *(pytest.param(form, marks=pytest.mark.release) for form in RARER)]
)
def test_resized_embeddings(form, is_tied, tmp_path):
    base = make_model("llama", tmp_path, tie_word_embeddings=is_tied)
    adapter = save_adapter(base, tmp_path / "sft", added_tokens=3, **RESIZED[form])
    check_continued(adapter, peft.AutoPeftModelForCausalLM.from_pretrained(adapter), tmp_path, VOCABULARY + 3)


@pytest.mark.release
@pytest.mark.parametrize("family", ["Phi-2", "Gemma 3", "Qwen3.5"])
def test_resized_embeddings_with_a_bias_or_a_tower(family, tmp_path):
    keys = {"added_tokens": 3, "with_embeddings": True, "target_modules": ["v_proj"]}
    adapter = save_adapter(make_family(family, tmp_path), tmp_path / "sft", **keys)
    check_continued(adapter, peft.AutoPeftModelForCausalLM.from_pretrained(adapter), tmp_path, VOCABULARY + 3, **ADAMW)


@pytest.mark.parametrize("padding", [0, 8])
@pytest.mark.release
def test_embeddings_of_the_same_size_or_smaller(padding, tmp_path):
    base = make_model("llama", tmp_path, vocab_size=VOCABULARY + padding, tie_word_embeddings=False)
    model = AutoModelForCausalLM.from_pretrained(base)
    model.resize_token_embeddings(VOCABULARY).weight.data[5] += 1
    theirs = peft.get_peft_model(model, peft.LoraConfig(init_lora_weights=False))
    theirs.save_pretrained(tmp_path / "sft", save_embedding_layers=True)
    check_continued(str(tmp_path / "sft"), theirs, tmp_path, VOCABULARY, **ADAMW)


@pytest.mark.release
@pytest.mark.parametrize("store", ["disk", "four bits"])
def test_resized_embeddings_in_other_stores(store, tmp_path):
    base = make_model("llama", tmp_path, hidden_size=64, intermediate_size=64, head_dim=16, tie_word_embeddings=False)
    adapter = save_adapter(base, tmp_path / "sft", added_tokens=3)
    on_disk = {"memory": {"kind": "streamed", "nvme_path": str(tmp_path)}, "dtype": "bfloat16"}
    keys = on_disk if store == "disk" else {"quantization": {"bits": 4}}
    run = build_run(tmp_path, base=adapter, max_steps=1, **keys)
    saved = load_file(Path(adapter, "adapter_model.safetensors"))["base_model.model.lm_head.weight"]
    for model in (load_placed(run.config)[0], load_plain(exported(run))):
        assert torch.equal(model.lm_head.weight.bfloat16(), saved.bfloat16())
    exported(run, adapter=True)


def test_a_stored_run_is_not_resized_for_its_tokenizer(tmp_path):
    base = make_model("llama", tmp_path)
    adapter = save_adapter(base, tmp_path / "sft", added_tokens=3, with_embeddings=False)
    stored = with_traits(load(write_config(tmp_path, base=adapter)), Trait.UNRESIZED_EMBEDDINGS)
    assert_same(load_model(stored), with_adapter(base, adapter))


@pytest.mark.release
def test_a_classifier_takes_the_embeddings_of_a_language_model(tmp_path):
    adapter = save_adapter(make_model("llama", tmp_path), tmp_path / "sft", added_tokens=3)
    run = build_run(tmp_path, base=adapter, kind="classification", max_steps=1, **ADAMW)
    check_inputs(run.config)
    theirs = peft.AutoPeftModelForCausalLM.from_pretrained(adapter)
    assert torch.equal(run.model.get_input_embeddings().weight, theirs.get_input_embeddings().weight)
    assert_same(load_plain(exported(run)), run.model)
    exported(run, adapter=True)


@pytest.mark.parametrize("family", ["Qwen3.5", pytest.param("Qwen3.5-MoE", marks=pytest.mark.release)])
def test_the_text_class_of_a_multimodal_model(family, tmp_path):
    base = make_family(family, tmp_path)
    settings = {
        "target_modules": r"model\.layers\.\d\..*(q_proj|in_proj_z)",
        "target_parameters": ["mlp.experts.down_proj", "mlp.experts.gate_up_proj"] if "MoE" in family else None,
        "rank_pattern": {"^model.layers.1.self_attn.q_proj": 5},
        "alpha_pattern": {"in_proj_z": 2},
        "modules_to_save": ["model.layers.1.input_layernorm"],
        "trainable_token_indices": [5],
    }
    adapter = save_adapter(base, tmp_path / "sft", **settings)
    check_continued(adapter, with_adapter(base, adapter), tmp_path, **ADAMW)


def test_the_end_of_a_word_in_modules_to_save(tmp_path):
    base = make_model("llama", tmp_path)
    adapter = save_adapter(base, tmp_path / "sft", modules_to_save=["norm", "input_layernorm"])
    theirs = with_adapter(base, adapter)
    edit(adapter, modules_to_save=["norm"])  # as earlier versions of peft have read it
    check_continued(adapter, theirs, tmp_path, **ADAMW)


def test_the_class_without_a_head_and_the_keys_of_other_trainers(tmp_path, caplog):
    base = make_model("llama", tmp_path)
    adapter = save_adapter(base, tmp_path / "sft", AutoModel, task_type=None)
    theirs = load_plain(base)
    theirs.model = with_adapter(base, adapter, AutoModel).get_base_model()
    edit(adapter, unsloth_training_method="lora", lorap_emb_lr=1e-6)
    check_continued(adapter, theirs, tmp_path)
    assert "lorap_emb_lr" in caplog.text


@pytest.mark.parametrize(
    "version", ["4.51", *(pytest.param(v, marks=pytest.mark.release) for v in ("4.52", "no tower"))]
)
def test_the_names_of_transformers_4(version, tmp_path):
    base = make_family("Gemma 3", tmp_path)
    adapter = save_adapter(base, tmp_path / "sft", target_modules=["v_proj"])
    theirs = with_adapter(base, adapter)

    def old_name(name):
        if version == "4.51":
            name = name.replace("model.language_model", "language_model.model").replace("model.vision_", "vision_")
        return name.replace("vision_tower", "vision_tower.vision_model")

    def is_saved(name):
        return version != "no tower" or "vision" not in name

    rewrite(adapter, lambda tensors: {old_name(name): tensors[name] for name in filter(is_saved, tensors)})
    check_continued(adapter, theirs, tmp_path)


def save_for_single_experts(base, folder, targets, **settings):
    """Save factors for a checkpoint's matrices, as transformers 4 has them. Return the model with their products."""
    weights = {name: tensor.clone() for name, tensor in load_file(Path(base, "model.safetensors")).items()}
    scale = 5 / (3**0.5 if settings.get("use_rslora") else 3)
    factors = {}
    for name, weight in weights.items():
        if name.endswith(tuple(f".{target}.weight" for target in targets)):
            layer = f"base_model.model.{name.removesuffix('.weight')}"
            factors[f"{layer}.lora_A.weight"] = down = 0.1 * torch.randn(3, weight.shape[1])
            factors[f"{layer}.lora_B.weight"] = up = 0.1 * torch.randn(len(weight), 3)
            weight.add_(scale * up @ down)
    settings |= {"r": 3, "lora_alpha": 5, "target_modules": targets, "base_model_name_or_path": base}
    peft.LoraConfig(**settings).save_pretrained(folder)
    save_file(factors, folder / "adapter_model.safetensors")
    model = load_plain(base)
    return type(model).from_pretrained(None, config=model.config, state_dict=weights)


@pytest.mark.every(2)
@pytest.mark.parametrize(
    ("family", "targets", "settings"),
    [
        ("Qwen3-MoE", "q_proj gate_proj up_proj down_proj", {}),
        ("Mixtral", "q_proj gate w1 w2 w3", {}),
        pytest.param("Qwen3-MoE", "gate_proj up_proj", {"use_rslora": True}, marks=pytest.mark.release),
        pytest.param("Qwen3-MoE", "q_proj gate", {}, marks=pytest.mark.release),
        pytest.param("DeepSeek-V3", "o_proj gate_proj up_proj down_proj", {}, marks=pytest.mark.release),
    ],
)
def test_factors_for_each_expert(family, targets, settings, tmp_path):
    base = make_family(family, tmp_path)
    trained = save_for_single_experts(base, tmp_path / "sft", targets.split(), **settings)
    if "q_proj" in targets:  # peft itself loses the others' shared experts, or their scale
        assert_same(with_adapter(base, tmp_path / "sft"), trained)
    check_continued(str(tmp_path / "sft"), trained, tmp_path)


def refusal(folder, **keys):
    """Return the error that comes before Ray starts."""
    with pytest.raises(ModelError) as raised:
        check_inputs(load(write_config(folder, **keys)))
    return raised.value


def test_experts_that_peft_cannot_stack_do_not_blame_the_base(tmp_path):
    save_for_single_experts(make_family("Qwen3-MoE", tmp_path), tmp_path / "sft", ["up_proj"])
    assert "transformers 4" in refusal(tmp_path, base=str(tmp_path / "sft")).advice


def test_the_advice_for_another_base_names_the_right_one(tmp_path):
    adapter = save_adapter(make_model("llama", tmp_path), tmp_path / "sft")
    for other in (make_model("gpt2", tmp_path / "a"), make_model("llama", tmp_path / "b", hidden_size=64)):
        named = re.search(r"says (.*)\.", refusal(tmp_path, base=str(other), from_adapter=adapter).advice)[1]
    build_run(tmp_path, base=named, from_adapter=adapter, max_steps=1)


@pytest.mark.release
def test_the_advice_for_another_head_works(tmp_path):
    base = make_model("llama", tmp_path, num_labels=3)
    adapter = save_adapter(base, tmp_path / "sft", AutoModelForSequenceClassification, task_type="SEQ_CLS")
    keys = {"kind": "classification", "max_steps": 1}
    advice = refusal(tmp_path, base=adapter, **keys).advice
    assert "task.labels" in advice and "merge_and_unload" in advice
    build_run(tmp_path / "named", base=adapter, task={"labels": ["bad", "good", "other"]}, **keys)
    with_adapter(base, adapter, AutoModelForSequenceClassification).merge_and_unload().save_pretrained(tmp_path / "m")
    AutoTokenizer.from_pretrained(base).save_pretrained(tmp_path / "m")
    build_run(tmp_path / "merged", base=str(tmp_path / "m"), **keys)
    error = refusal(tmp_path, base=adapter)
    assert "delete" in error.advice
    rewrite(adapter, lambda tensors: {n: t for n, t in tensors.items() if n.split(".", 2)[2] not in error.what})
    build_run(tmp_path / "texts", base=adapter, max_steps=1)


@pytest.mark.release
def test_the_advice_for_tokens_without_a_tokenizer_works(tmp_path):
    adapter = save_adapter(make_model("llama", tmp_path), tmp_path / "sft", added_tokens=3, **RESIZED["only tokens"])
    tokenizer = AutoTokenizer.from_pretrained(adapter)
    Path(adapter, "tokenizer.json").unlink()
    assert "tokenizer" in refusal(tmp_path, base=adapter).advice
    tokenizer.save_pretrained(adapter)
    build_run(tmp_path, base=adapter, max_steps=1)


def test_no_merge_is_advised_of_a_learned_prompt(tmp_path):
    base = str(make_model("llama", tmp_path))
    peft.PromptTuningConfig(num_virtual_tokens=2, base_model_name_or_path=base).save_pretrained(tmp_path / "sft")
    assert "merge_and_unload" not in refusal(tmp_path, base=str(tmp_path / "sft")).advice
