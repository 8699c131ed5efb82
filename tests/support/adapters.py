"""Adapters that `peft` has saved, with random weights."""

import peft
import torch
from transformers import AutoModelForCausalLM


def save_adapter(base, folder, auto=AutoModelForCausalLM, **settings):
    """Save an adapter for the model in the folder `base`, and return its path."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        settings = {"r": 3, "lora_alpha": 5, "target_modules": "all-linear", "task_type": "CAUSAL_LM"} | settings
        model = peft.get_peft_model(auto.from_pretrained(base), peft.LoraConfig(**settings))
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.data += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(folder)
    return str(folder)


def with_adapter(base, adapter, auto=AutoModelForCausalLM, is_trainable=False, **keys):
    """Return the model as `peft` loads it."""
    return peft.PeftModel.from_pretrained(auto.from_pretrained(base, **keys), adapter, is_trainable=is_trainable).eval()
