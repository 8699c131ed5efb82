"""A tiny model for sequence classification, to be used as a reward."""

from __future__ import annotations

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from tests.support.paths import MODEL

TEMPLATE = "{% for message in messages %}{{ message.role }} says {{ message.content }}.{% endfor %}"
TASK = {"kind": "reward", "max_new_tokens": 4, "max_length": 64}


def classifier(folder, labels=1):
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=labels, dtype="float32").eval()
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.chat_template = TEMPLATE
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return model, tokenizer
