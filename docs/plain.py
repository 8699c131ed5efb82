"""Fine-tune a language model without Ray: python docs/plain.py MODEL [STEPS] [spsa | muon | adamw]."""

import argparse
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import zoray
from zoray._core.gradients.backprop import Backprop
from zoray._core.optimizers.adamw import AdamW
from zoray._core.optimizers.muon import Muon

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
    ids = rows[torch.arange(8).add(128 * step + 8 * part) % len(rows)]
    return {"input_ids": ids, "labels": ids}


def spsa(model, rate):
    """Two forward passes give the slope along one direction."""
    replica = zoray.Replica(model)
    for step in range(args.steps):
        probes = [replica.probe(step, k, batch(step, k), epsilon=1e-3) for k in range(16)]  # on any replicas
        commit = zoray.commit(step, probes, learning_rate=rate)  # on the coordinator
        replica.apply(commit)  # on all replicas
        yield commit


def backprop(model, optimizer, rate):
    """One backward pass gives the slopes along all directions of a step."""
    replica = zoray.Replica(model, optimizer=optimizer.make_state)
    estimator = Backprop(batch_size=16, pass_size=8, bytes_per_step=64_000, optimizer=optimizer)
    estimator = estimator.for_ledger(estimator.prepare(replica, batch(0, 0)))
    before = {"previous": bytes(32), "state": ()}
    for step in range(args.steps):
        results = [estimator.measure(replica, step, part, [batch(step, part)]) for part in range(2)]
        commit = estimator.decide(step, results, learning_rate=rate, **before).commit
        replica.apply(commit)
        before = {"previous": commit.hash, "state": commit.method_state}
        yield commit


if args.way == "adamw":
    model = get_peft_model(model, LoraConfig(r=2, lora_alpha=16, target_modules="all-linear"))
    commits = backprop(model, AdamW(), 2e-3)
elif args.way == "muon":
    commits = backprop(model, Muon(), 0.02)
else:
    commits = spsa(model, 1e-3)
for commit in commits:
    if commit.step % 10 == 0:
        print(f"step {commit.step}: loss {commit.loss:.3f}")
model.save_pretrained("plain-model")
