"""Adapters that `peft` has saved, with random weights."""

import json
from pathlib import Path

import peft
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.support.families import logits


def save_adapter(base, folder, auto=AutoModelForCausalLM, added_tokens=0, with_embeddings="auto", **settings):
    """Save an adapter for the model in the folder `base`, and return its path."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        settings = {"r": 3, "lora_alpha": 5, "target_modules": "all-linear", "task_type": "CAUSAL_LM"} | settings
        model = auto.from_pretrained(base)
        if added_tokens:
            rows = model.config.get_text_config().vocab_size + added_tokens
            tokenizer = AutoTokenizer.from_pretrained(base)
            tokenizer.add_tokens([f"<added {token}>" for token in range(len(tokenizer), rows)])
            tokenizer.pad_token = f"<added {rows - 1}>"
            tokenizer.save_pretrained(folder)
            model.resize_token_embeddings(rows, mean_resizing=False)
        model = peft.get_peft_model(model, peft.LoraConfig(**settings))
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.data += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(folder, save_embedding_layers=with_embeddings)
    return str(folder)


def edit(folder, name="adapter_config.json", **settings):
    path = Path(folder, name)
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))


def assert_same(one, other):
    torch.testing.assert_close(logits(one), logits(other), atol=1e-5, rtol=1e-4)


def with_adapter(base, adapter, auto=AutoModelForCausalLM, is_trainable=False, **keys):
    """Return the model as `peft` loads it."""
    return peft.PeftModel.from_pretrained(auto.from_pretrained(base, **keys), adapter, is_trainable=is_trainable).eval()
