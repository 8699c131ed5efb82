"""The baseline of benchmarks.elasticity.new_machine: one pass of SPSA on a LoRA adapter, without any of Zoray.

    python -P plain_pass.py MODEL DATA DIRECTIONS ROWS LENGTH

It prints the slopes when the pass has ended. It tokenizes only the text that it needs, and checks nothing.
"""

import json
import sys

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

EPSILON = 1e-3


@torch.no_grad()
def main(name: str, data: str, directions: int, rows: int, length: int) -> None:
    """Load the model, and run two forwards for each direction."""
    torch.set_num_threads(1)
    tokenizer = AutoTokenizer.from_pretrained(name)
    count = directions * rows * length
    tokens: list[int] = []
    with open(data) as lines:
        while len(tokens) < count:
            tokens += tokenizer.encode(json.loads(next(lines))["text"], verbose=False)
    base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=8)).eval()
    weights = [weight for weight in model.parameters() if weight.requires_grad]

    def perturb(seed: int, size: float) -> None:
        torch.manual_seed(seed)
        for weight in weights:
            weight.add_(torch.randn_like(weight), alpha=size)

    slopes = []
    for seed, batch in enumerate(torch.tensor(tokens[:count]).view(directions, rows, length)):
        perturb(seed, EPSILON)
        above = model(input_ids=batch, labels=batch, use_cache=False).loss
        perturb(seed, -2 * EPSILON)
        below = model(input_ids=batch, labels=batch, use_cache=False).loss
        perturb(seed, EPSILON)
        slopes.append(float(above - below) / (2 * EPSILON))
    print("slopes", slopes, flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], *map(int, sys.argv[3:]))
