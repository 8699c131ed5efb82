"""Tiny random models of current families, in their real classes, and the way that a user loads their exports."""

from __future__ import annotations

import copy
from functools import partial
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

from launch.results.export import export
from tests.support.run_builder import BuiltRun
from tests.support.tiny_models import VOCABULARY, build_once, make_tokenizer

_TOKENS = {"vocab_size": VOCABULARY, "pad_token_id": 1, "bos_token_id": 3, "eos_token_id": 0}
_SIZES = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
_TEXT: dict[str, Any] = _TOKENS | _SIZES | {"num_key_value_heads": 2, "head_dim": 8}
_SLIDING = _TEXT | {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": 12}
_MOE = _TEXT | {"num_experts_per_tok": 2, "moe_intermediate_size": 24}
_LOCAL_EXPERTS = {"num_local_experts": 4, "num_experts_per_tok": 2}
_SHARED_EXPERTS = _MOE | {"n_routed_experts": 4, "first_k_dense_replace": 1, "n_group": 1, "topk_group": 1}
_QWEN_MOE = _MOE | {"num_experts": 4, "shared_expert_intermediate_size": 16}
_LATENT = {"kv_lora_rank": 8, "q_lora_rank": 8, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8, "v_head_dim": 8}
_DELTA_NET = {
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "layer_types": ["linear_attention", "full_attention"],
}
_MAMBA = {"mamba_n_heads": 8, "mamba_d_head": 8, "mamba_d_state": 4, "mamba_chunk_size": 4}
_NEMOTRON = {"mamba_num_heads": 8, "mamba_head_dim": 8, "ssm_state_size": 4, "n_groups": 1, "chunk_size": 4}
_PER_LAYER = _SLIDING | {
    "num_hidden_layers": 4,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "num_kv_shared_layers": 2,
    "vocab_size_per_layer_input": VOCABULARY,
    "hidden_size_per_layer_input": 8,
}
_MROPE = {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1]}}
_TOWER: dict[str, Any] = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
_VISION = _TOWER | {"patch_size": 4, "image_size": 16}
_QWEN_VISION = _VISION | {"depth": 1, "num_heads": 2, "out_hidden_size": 32, "deepstack_visual_indexes": [0]}
_LLAMA_VISION = _VISION | {"projector_input_dim": 16, "projector_output_dim": 16, "vision_output_dim": 16}


def _seeing(text: dict[str, Any], vision: dict[str, Any]) -> dict[str, Any]:
    return {"text_config": text, "vision_config": vision}


FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "Command A": ("Cohere2ForCausalLM", _SLIDING | {"logit_scale": 0.5}),
    "DeepSeek-V3": ("DeepseekV3ForCausalLM", _SHARED_EXPERTS | _LATENT | {"num_key_value_heads": 4}),
    "Falcon-H1": ("FalconH1ForCausalLM", _TEXT | _MAMBA | {"mamba_d_ssm": 64}),
    "Gemma 3": ("Gemma3ForConditionalGeneration", _seeing(_SLIDING, _VISION) | {"mm_tokens_per_image": 4}),
    "Gemma 3n": ("Gemma3nForCausalLM", _PER_LAYER | {"activation_sparsity_pattern": [0.0] * 4, "laurel_rank": 4}),
    "Gemma 4": (
        "Gemma4ForConditionalGeneration",
        _seeing(
            _PER_LAYER | {"global_head_dim": 8},
            _VISION | {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 16},
        ),
    ),
    "GLM-4.5": ("Glm4MoeForCausalLM", _SHARED_EXPERTS),
    "gpt-oss": ("GptOssForCausalLM", _SLIDING | _LOCAL_EXPERTS),
    "Granite 3": ("GraniteForCausalLM", _TEXT | {"logits_scaling": 2.0, "embedding_multiplier": 3.0}),
    "Granite 4": (
        "GraniteMoeHybridForCausalLM",
        _TEXT | _MAMBA | _LOCAL_EXPERTS | {"layer_types": ["mamba", "attention"], "shared_intermediate_size": 16},
    ),
    "LFM2": ("Lfm2ForCausalLM", _TEXT | {"layer_types": ["conv", "full_attention"]}),
    "Llama 3": ("LlamaForCausalLM", _TEXT),
    "Llama 3.2 Vision": (
        "MllamaForConditionalGeneration",
        _seeing(
            _TEXT | {"num_hidden_layers": 3, "cross_attention_layers": [1]},
            _LLAMA_VISION | {"num_global_layers": 1, "intermediate_layers_indices": [0]},
        ),
    ),
    "Llama 4": (
        "Llama4ForConditionalGeneration",
        _seeing(
            _TEXT | _LOCAL_EXPERTS | {"intermediate_size_mlp": 48, "no_rope_layers": [1, 0], "floor_scale": 20},
            _LLAMA_VISION,
        ),
    ),
    "Mamba": ("MambaForCausalLM", _TOKENS | {"hidden_size": 32, "num_hidden_layers": 2, "state_size": 4}),
    "MiniMax-M2": ("MiniMaxM2ForCausalLM", _TEXT | _LOCAL_EXPERTS),
    "Ministral 3": (
        "Mistral3ForConditionalGeneration",
        _seeing(_TEXT | {"model_type": "ministral3"}, _VISION | {"model_type": "pixtral", "head_dim": 8}),
    ),
    "Mixtral": ("MixtralForCausalLM", _TEXT | _LOCAL_EXPERTS | {"output_router_logits": True}),
    "Nemotron-H": ("NemotronHForCausalLM", _TEXT | _NEMOTRON | {"layers_block_type": ["mamba", "attention"]}),
    "OLMo 3": ("Olmo3ForCausalLM", _SLIDING),
    "Phi-2": ("PhiForCausalLM", _TEXT),
    "Phi-4": ("Phi3ForCausalLM", _TEXT),
    "Qwen3": ("Qwen3ForCausalLM", _TEXT),
    "Qwen3-MoE": ("Qwen3MoeForCausalLM", _QWEN_MOE),
    "Qwen3-Next": ("Qwen3NextForCausalLM", _QWEN_MOE | _DELTA_NET),
    "Qwen3-VL": ("Qwen3VLForConditionalGeneration", _seeing(_TEXT | _MROPE, _QWEN_VISION)),
    "Qwen3.5": ("Qwen3_5ForConditionalGeneration", _seeing(_TEXT | _DELTA_NET, _QWEN_VISION)),
    "Qwen3.5-MoE": ("Qwen3_5MoeForConditionalGeneration", _seeing(_QWEN_MOE | _DELTA_NET, _QWEN_VISION)),
    "SmolLM3": ("SmolLM3ForCausalLM", _TEXT),
    "Voxtral": ("VoxtralForConditionalGeneration", {"text_config": _TEXT, "audio_config": _TOWER}),
}
"""The class of each family, and the keys of its configuration."""

TOKEN_IDS = torch.arange(4, 36).view(2, 16)


def make_family(family: str, folder: Path) -> str:
    """Save a model with a tokenizer under a folder, and return its path."""
    torch.manual_seed(0)  # for the weights, and for what the test draws next
    return str(build_once(folder / "base", repr(FAMILIES[family]), partial(_save_family, *FAMILIES[family])))


def _save_family(name: str, keys: dict[str, Any], target: Path) -> None:
    model_class = getattr(transformers, name)
    with torch.random.fork_rng(devices=[]):
        model = model_class(model_class.config_class(**copy.deepcopy(keys)))
        for parameter in model.parameters():
            parameter.data += 0.05 * torch.randn_like(parameter)  # zeros and ones would hide mistakes
    model.save_pretrained(target)
    make_tokenizer("llama").save_pretrained(target)


def load_plain(folder: str | Path) -> Any:
    """Load a model in the class that its config.json names."""
    (name,) = transformers.AutoConfig.from_pretrained(folder).architectures
    return getattr(transformers, name).from_pretrained(folder, dtype=torch.float32)


@torch.no_grad()
def logits(model: Any) -> torch.Tensor:
    decoder = {"decoder_input_ids": TOKEN_IDS} if model.config.is_encoder_decoder else {}
    return torch.as_tensor(model(input_ids=TOKEN_IDS, use_cache=False, **decoder).logits)


def exported(run: BuiltRun, adapter: bool = False) -> Path:
    folder = Path(run.output_dir).parent / ("adapter" if adapter else "merged")
    export(run.name, str(folder), run.replica.step, adapter, run.output_dir)
    return folder


def check_exports(run: BuiltRun) -> Path:
    """Check that plain transformers and peft get the trained logits from the exports. Return the merged one."""
    trained = logits(run.model)
    base = load_plain(run.config.model)
    effect = (logits(base) - trained).abs().max()
    assert effect > 1e-3, "training must matter, or nothing is shown"
    folder = exported(run)
    merged = load_plain(folder)
    assert type(merged) is type(base)
    assert (logits(merged) - trained).abs().max() < effect / 200
    if run.config.has_adapter:
        adapted = peft.PeftModel.from_pretrained(base, exported(run, adapter=True))
        assert (logits(adapted) - trained).abs().max() < effect / 200
    return folder
