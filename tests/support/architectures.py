"""Tiny Hugging Face models in memory, and a check of their perturbed losses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
import transformers as hf

from tests.support.directions import really_perturbed
from zoray.model.replica import Replica

TEXT = {"vocab_size": 97, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
SIZE = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
GROUPED = {**SIZE, "num_key_value_heads": 2}
HEAD = {**GROUPED, "head_dim": 8}
T5 = {"d_model": 32, "d_ff": 64, "d_kv": 8, "num_layers": 2, "num_heads": 4, "decoder_start_token_id": 0}
ENCODER_DECODER = {
    f"{part}_{key}": value
    for part in ("encoder", "decoder")
    for key, value in {"layers": 1, "ffn_dim": 64, "attention_heads": 4}.items()
}
EPSILON = 1e-2
POINTS = [((7, 3), 1), ((7, 3), -1), ((7, 4), -1), ((7, 3), 0)]


def gpt2() -> Any:
    return hf.GPT2LMHeadModel(hf.GPT2Config(n_layer=2, n_embd=32, n_head=4, n_positions=64, **TEXT))


def opt() -> Any:
    sizes = {"hidden_size": 32, "ffn_dim": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    return hf.OPTForCausalLM(hf.OPTConfig(**sizes, word_embed_proj_dim=32, max_position_embeddings=64, **TEXT))


def bert() -> Any:
    return hf.BertForSequenceClassification(hf.BertConfig(**SIZE, num_labels=3, **TEXT))


def mixtral(**keys: Any) -> Any:
    return hf.MixtralForCausalLM(hf.MixtralConfig(**GROUPED, num_local_experts=4, **TEXT, **keys))


def whisper() -> Any:
    sizes = {**ENCODER_DECODER, "d_model": 32, "num_mel_bins": 8, "max_source_positions": 10}
    return hf.WhisperForConditionalGeneration(hf.WhisperConfig(**sizes, decoder_start_token_id=1, **TEXT))


MODELS: dict[str, tuple[Callable[[], Any], bool, bool]] = {
    # name: (make, a direction and a sign for each row, head in blocks)
    "gpt2": (gpt2, True, True),
    "opt": (opt, True, True),
    "llama": (lambda: hf.LlamaForCausalLM(hf.LlamaConfig(**GROUPED, **TEXT)), True, True),
    "qwen3": (lambda: hf.Qwen3ForCausalLM(hf.Qwen3Config(**HEAD, **TEXT)), True, True),
    "bert": (bert, True, False),
    "mixtral": (mixtral, False, True),
    "t5": (lambda: hf.T5ForConditionalGeneration(hf.T5Config(**T5, **TEXT)), False, True),
    "whisper": (whisper, False, True),
    "mamba": (
        lambda: hf.MambaForCausalLM(hf.MambaConfig(hidden_size=32, num_hidden_layers=2, state_size=4, **TEXT)),
        False,
        True,
    ),
}
MORE_MODELS: dict[str, tuple[Callable[[], Any], bool, bool]] = {
    "gemma": (lambda: hf.GemmaForCausalLM(hf.GemmaConfig(**HEAD, **TEXT)), True, True),
    "gemma2": (lambda: hf.Gemma2ForCausalLM(hf.Gemma2Config(**HEAD, **TEXT)), True, False),
    "mistral": (lambda: hf.MistralForCausalLM(hf.MistralConfig(**GROUPED, **TEXT)), True, True),
    "bloom": (lambda: hf.BloomForCausalLM(hf.BloomConfig(hidden_size=32, n_layer=2, n_head=4, **TEXT)), True, True),
    "falcon": (
        lambda: hf.FalconForCausalLM(
            hf.FalconConfig(hidden_size=32, num_hidden_layers=2, num_attention_heads=4, **TEXT)
        ),
        False,
        True,
    ),
    "gpt-oss": (
        lambda: hf.GptOssForCausalLM(
            hf.GptOssConfig(**{**HEAD, "intermediate_size": 32}, num_local_experts=4, num_experts_per_tok=2, **TEXT)
        ),
        False,
        True,
    ),
    "bart": (
        lambda: hf.BartForConditionalGeneration(
            hf.BartConfig(d_model=32, **ENCODER_DECODER, decoder_start_token_id=2, **TEXT)
        ),
        False,
        False,
    ),
    "mpnet": (lambda: hf.MPNetForSequenceClassification(hf.MPNetConfig(**SIZE, num_labels=3, **TEXT)), False, False),
    "bert-mlm": (lambda: hf.BertForMaskedLM(hf.BertConfig(**SIZE, **TEXT)), True, True),
    "roberta": (
        lambda: hf.RobertaForSequenceClassification(
            hf.RobertaConfig(**SIZE, num_labels=3, max_position_embeddings=66, **TEXT)
        ),
        True,
        False,
    ),
    "vit": (
        lambda: hf.ViTForImageClassification(hf.ViTConfig(**SIZE, image_size=16, patch_size=4, num_labels=3)),
        False,
        False,
    ),
}


def make(name: str, dtype: torch.dtype = torch.float32) -> Any:
    """A random model; norms and biases are moved off 1 and 0."""
    torch.manual_seed(0)
    model = (MODELS | MORE_MODELS)[name][0]()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter) * 0.05)
    return model.to(dtype).eval()


def batch_for(model: Any, rows: int = 3, length: int = 10) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(3)
    classes = torch.arange(rows) % 3
    if hasattr(model.config, "image_size"):
        return {"pixel_values": torch.randn(rows, 3, 16, 16, generator=generator), "labels": classes}
    ids = torch.randint(3, 97, (rows, length), generator=generator)
    if hasattr(model.config, "num_mel_bins"):
        return {"input_features": torch.randn(rows, 8, 20, generator=generator), "labels": ids}
    mask = torch.ones_like(ids)
    ids[-1, length - 3 :] = mask[-1, length - 3 :] = 0
    labels = classes if "Sequence" in type(model).__name__ else ids.masked_fill(mask == 0, -100)
    return {"input_ids": ids, "attention_mask": mask, "labels": labels}


def check(model: Any, replica: Replica, batch: dict[str, torch.Tensor], tolerance: float = 5e-6) -> None:
    """The losses of a probe are those of copies whose weights are really perturbed, and of the model itself."""
    assert replica.probers.checked is not None
    results = replica.probers.checked.losses(POINTS, [batch] * len(POINTS), EPSILON)
    with torch.no_grad():
        expected = [float(really_perturbed(model, replica, *at, s * EPSILON)(**batch).loss) for at, s in POINTS]
    assert [result.loss for result in results] == pytest.approx(expected, abs=tolerance)
    assert abs(expected[0] - expected[1]) > 4 * tolerance, "the direction must matter, or nothing is shown"
