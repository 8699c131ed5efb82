"""A large model on one GPU: python -m benchmarks.gpu OUT [--layers N] [--device cpu --small].

OPT-13B's shape with random weights in bfloat16, 8 rows of 512 tokens. It needs neither Ray nor DeepSpeed, so it runs on
a borrowed machine, and writes OUT/gpu.json. `python -m benchmarks.gpu --report FILE` puts that into RESULTS.md later.
"""

from __future__ import annotations

import argparse
import json
import platform
import statistics
from collections.abc import Callable
from dataclasses import asdict
from itertools import count
from pathlib import Path
from typing import Any

import torch

from benchmarks.common import Row, seconds, write_section
from zoray._core.ledger.commits import float32, make_commit
from zoray._core.replica import Replica

ROWS = 8
TOKENS = 512
REPEATS = 5


def make_model(layers: int, small: bool, device: str) -> torch.nn.Module:
    """An OPT of 13B's width, made where it will compute."""
    from transformers import OPTConfig, OPTForCausalLM

    width = 64 if small else 5120
    shape = OPTConfig(
        vocab_size=512 if small else 50272,
        hidden_size=width,
        word_embed_proj_dim=width,
        ffn_dim=4 * width,
        num_hidden_layers=layers,
        num_attention_heads=4 if small else 40,
        max_position_embeddings=TOKENS,
    )
    torch.set_default_dtype(torch.bfloat16)
    with torch.device(device):
        model = OPTForCausalLM(shape)
    torch.set_default_dtype(torch.float32)
    return model


def median(work: Callable[[], Any], device: str) -> float:
    """Median seconds of a few calls, after one to warm up."""

    def finished() -> None:
        work()
        if device == "cuda":
            torch.cuda.synchronize()

    finished()
    return statistics.median(seconds(finished) for _ in range(REPEATS))


def measure(layers: int, small: bool, device: str) -> list[Row]:
    """Probe and steps against their plain forwards."""
    model = make_model(layers, small, device)
    replica = Replica(model)
    steps = count()
    ids = torch.randint(3, 500, (ROWS, TOKENS), generator=torch.Generator().manual_seed(0)).to(device)
    batch = {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": ids}

    replica.run_self_check(batch, compiled=device == "cuda")
    forward = torch.compile(model, dynamic=False) if device == "cuda" else model  # as passes are

    def plain() -> None:
        with torch.no_grad():
            for _ in range(2):
                forward(input_ids=ids, attention_mask=batch["attention_mask"], use_cache=False)

    def probe() -> None:
        replica.probe(next(steps), 0, batch, 1e-3)

    def update(directions: int) -> None:
        coefficients = [1 + k % 100 for k in range(directions)]
        replica.apply(make_commit(replica.step, float32(1e-12), 1.0, 1.0, coefficients, bytes(32)))

    forwards = median(plain, device)
    probing = median(probe, device)
    one, sixteen = (median(lambda k=k: update(k), device) for k in (1, 16))  # type: ignore[misc]
    weights = sum(parameter.numel() for parameter in model.parameters())
    title = f"OPT-13B's shape, {layers} layers, {weights / 1e9:.1f}B weights, bfloat16"
    ratios = {
        "a probe / its two plain forwards": (probing / forwards, 1.05),
        "a step of 1 direction / its forwards": ((probing + one) / forwards, 1.15),
        "a step of 16 directions / its forwards": ((16 * probing + sixteen) / (16 * forwards), 1.05),
    }
    rows = [
        Row(f"{title}: {what}", f"{ratio:.2f}", f"≤ {limit}", ratio <= limit) for what, (ratio, limit) in ratios.items()
    ]
    times = f"two forwards {forwards * 1e3:,.0f} ms, probe {probing * 1e3:,.0f} ms, update {one * 1e3:,.0f} ms"
    rows.append(
        Row(f"{title}: times", f"{times}, {one / weights * 1e12:.0f} ps a weight", "≤ 3 ps", one / weights <= 3e-12)
    )
    if device == "cuda":
        rows.append(Row(f"{title}: peak memory", f"{torch.cuda.max_memory_allocated() / 2**30:.1f} GiB", "", None))
    return rows


def main() -> None:
    """Measure and write OUT/gpu.json, or report such a file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("out", type=Path, nargs="?")
    parser.add_argument("--layers", type=int, default=40)
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--small", action="store_true", help="a tiny model, to try the script out")
    parser.add_argument("--report", type=Path, help="put this file into RESULTS.md")
    options = parser.parse_args()
    if options.report:
        report = json.loads(options.report.read_text())
        rows = [Row(**row) for row in report["rows"]]
        write_section("gpu", "A large model on one GPU", "python -m benchmarks.gpu", rows, report["machine"])
        return
    rows = measure(options.layers, options.small, options.device)
    name = torch.cuda.get_device_name() if options.device == "cuda" else platform.machine()
    facts = {"machine": f"{name}, torch {torch.__version__}", "rows": [asdict(row) for row in rows]}
    print(*rows, sep="\n")
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / "gpu.json").write_text(json.dumps(facts, indent=1))


if __name__ == "__main__":
    main()
