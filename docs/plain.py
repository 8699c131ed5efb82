"""Fine-tune a language model without Ray: python docs/plain.py MODEL [STEPS] [spsa | muon | adamw]."""

import argparse
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import zoray

parser = argparse.ArgumentParser()
parser.add_argument("model")
parser.add_argument("steps", nargs="?", type=int, default=200)
parser.add_argument("way", nargs="?", choices=["spsa", "muon", "adamw"], default="spsa")
args = parser.parse_args()

model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
tokenizer = AutoTokenizer.from_pretrained(args.model)
text = " ".join(" ".join(topics.values()).split()[:20000])
rows = tokenizer(text, return_tensors="pt").input_ids[0].unfold(0, 64, 64)


def batch(step, part):
    """Return the eight rows of one pass of a step."""
    ids = rows[torch.arange(8).add(128 * step + 8 * part) % len(rows)]
    return {"input_ids": ids, "labels": ids}


if args.way == "adamw":
    model = get_peft_model(model, LoraConfig(r=2, lora_alpha=16, target_modules="all-linear"))
    commits = zoray.train_steps(model, batch, optimizer=zoray.AdamW(), learning_rate=2e-3, max_steps=args.steps)
elif args.way == "muon":
    commits = zoray.train_steps(model, batch, optimizer=zoray.Muon(), learning_rate=0.02, max_steps=args.steps)
else:
    commits = zoray.train_steps(model, batch, passes=16, learning_rate=1e-3, max_steps=args.steps)
for commit in commits:
    if commit.step % 10 == 0:
        print(f"step {commit.step}: loss {commit.loss:.3f}")
model.save_pretrained("plain-model")
