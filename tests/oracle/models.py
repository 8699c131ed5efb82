"""A tiny model for each family of chat templates. The templates are the makers' own, read from the installed TRL."""

from __future__ import annotations

import re
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from tokenizers import AddedToken
from tokenizers.processors import TemplateProcessing
from transformers import AutoTokenizer, GenerationConfig, LlamaConfig, LlamaForCausalLM

from tests.support.paths import MODEL

_VOCABULARY = MODEL

_SPECIAL = re.compile(r"<[|\uff5c][^<> ]+[|\uff5c]>|<(?:start|end)_of_turn>|\[/?INST\]|\[gMASK\]|<sop>|<\|\w+>|<\w+\|>")
_TAGS = re.compile(r"</?(?:think|tool_call|tool_response)>")


@dataclass(frozen=True)
class Family:
    """What a family's models have besides their template.

    Attributes:
        name: Name of the template in TRL.
        stops: The tokens at which generation stops. The first is the tokenizer's EOS token.
        bos: The token that the tokenizer puts before every text.
        system: Whether the template takes a system prompt.
        calls: Whether the template writes tools and their calls.
        reasoning: The key in which the template takes a message's reasoning.
    """

    name: str
    stops: tuple[str, ...]
    bos: str | None = None
    system: bool = True
    calls: bool = False
    reasoning: str | None = None

    @property
    def template(self) -> str:
        folder = Path(find_spec("trl").origin).parent / "chat_templates"
        return (folder / f"{self.name}.jinja").read_text()


FAMILIES = {
    family.name: family
    for family in (
        Family("qwen2_5", ("<|im_end|>",), calls=True),
        Family("qwen3", ("<|im_end|>",), calls=True, reasoning="reasoning_content"),
        Family("qwen3_5_think", ("<|im_end|>",), calls=True, reasoning="reasoning_content"),
        Family("llama3_2", ("<|eot_id|>",), "<|begin_of_text|>", calls=True),
        Family("gemma3", ("<eos>", "<end_of_turn>"), "<bos>"),
        Family("mistral_v3", ("</s>",), "<s>", system=False),
        Family("phi3", ("<|endoftext|>", "<|end|>")),
        Family("smollm2", ("<|im_end|>",)),
        Family("gptoss", ("<|return|>", "<|call|>"), calls=True, reasoning="thinking"),
        Family("glm4moe", ("<|endoftext|>", "<|user|>", "<|observation|>"), calls=True, reasoning="reasoning_content"),
        Family("deepseek_r1_distill", ("<\uff5cend\u2581of\u2581sentence\uff5c>",), "<\uff5cbegin\uff5c>"),
    )
}

ALL_FAMILIES = FAMILIES | {
    family.name: family
    for family in (
        Family("llama3_1", ("<|eot_id|>", "<|eom_id|>"), "<|begin_of_text|>", calls=True),
        Family("gemma4", ("<eos>", "<turn|>", "<|tool_response>"), "<bos>", calls=True, reasoning="reasoning_content"),
    )
}
"""With those that only the comparison of rewards needs, for the forms of their calls."""


def save_model(family: Family, folder: Path, seed: int = 0, model_class: type = LlamaForCausalLM, **keys: Any) -> Path:
    """Save a model of one layer with random weights, and a byte-level tokenizer that has the family's tokens."""
    template = family.template
    tokenizer = AutoTokenizer.from_pretrained(_VOCABULARY)
    tokenizer.add_tokens([AddedToken(tag, normalized=False) for tag in sorted(set(_TAGS.findall(template)))])
    tokenizer.add_tokens(sorted({*_SPECIAL.findall(template), *family.stops}), special_tokens=True)
    tokenizer.add_special_tokens({"eos_token": family.stops[0], "pad_token": "<pad>"})
    tokenizer.bos_token = None
    if family.bos:
        tokenizer.add_special_tokens({"bos_token": family.bos})
        added = [(family.bos, tokenizer.bos_token_id)]
        tokenizer.backend_tokenizer.post_processor = TemplateProcessing(single=f"{family.bos} $A", special_tokens=added)
    tokenizer.chat_template = template
    tokenizer.model_max_length = 4096
    tokenizer.save_pretrained(folder)

    ids = {"bos_token_id": tokenizer.bos_token_id, "pad_token_id": tokenizer.pad_token_id}
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = LlamaConfig(
        vocab_size=len(tokenizer), max_position_embeddings=4096, eos_token_id=tokenizer.eos_token_id, **sizes, **ids
    )
    config.update(keys)
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        model = model_class(config)
    model.generation_config = GenerationConfig(eos_token_id=tokenizer.convert_tokens_to_ids(family.stops), **ids)
    model.save_pretrained(folder)
    return folder
