"""Zoray's passes and their peers on a deep Llama of tiny width, whose CPU time is mostly Python and dispatch.

    python -m benchmarks.support.host_works FOLDER

Passes have their default sizes on a GPU, and rows have a few tokens. As a program, it counts kernels and
synchronizations on the tests' imitation of CUDA, which cannot be removed from a process again, and prints them as JSON.
"""

from __future__ import annotations

import json
import logging
import random
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median_low
from typing import Any, NamedTuple
from unittest.mock import patch

import peft
import torch
import transformers
import yaml

from benchmarks.support.common import ROOT
from tests.support.local_run import LocalRun
from zoray.generation.packed import PackedDecoder
from zoray.model.backward import fused, headroom
from zoray.model.forward import labels
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.system.graphs import Graphs

LAYERS = 32
VOCABULARY = 2048

PEERS = {"calibrated": "forward", "all weights": "forward", "adamw": "peft", "sampler": "generate"}
"""The baseline of each of Zoray's works."""

_COUNTED_LAYERS = (3, 6)
"""Depths at which kernels are counted. Each further layer adds as many, and `calibrated` freezes a third of them."""


class Work(NamedTuple):
    """A function that runs a model. If it `generates`, one token of it is measured."""

    run: Callable[[], object]
    model: Any
    generates: bool = False


def save_llama(folder: Path, layers: int, hidden: int = 16) -> Any:
    """Write a random model, and return its tokenizer."""
    torch.manual_seed(0)
    sizes = {"hidden_size": hidden, "intermediate_size": 2 * hidden, "num_attention_heads": 2, "num_key_value_heads": 1}
    tokens = {"vocab_size": VOCABULARY, "bos_token_id": 0, "eos_token_id": 0}
    shape = transformers.AutoConfig.for_model(
        "llama", num_hidden_layers=layers, initializer_range=0.1, **sizes | tokens
    )
    transformers.LlamaForCausalLM(shape).save_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(ROOT / "tests/model", model_max_length=2048)
    tokenizer.save_pretrained(folder)
    return tokenizer


def write_runs(folder: Path, layers: int = LAYERS, hidden: int = 16) -> None:
    """Write a model, made-up data, and a run file for each of `PEERS`."""
    tokenizer = save_llama(folder / "model", layers, hidden)
    spaced = sorted(token[1:] for token in tokenizer.get_vocab() if token[0] == "\u0120")
    words = [word for word in spaced if word.isascii() and word.isalpha() and len(tokenizer.tokenize(f" {word}")) == 1]
    rng = random.Random(0)

    def text(least: int, most: int) -> str:
        return "".join(f" {word}" for word in rng.choices(words, k=rng.randint(least, most)))

    files: dict[str, list[dict[str, object]]] = {
        "reviews": [{"sentence": text(1, 3), "label": row % 2} for row in range(2000)],
        "short": [{"prompt": text(2, 3), "completion": text(1, 1)} for _ in range(2000)],
        "prompts": [{"prompt": text(3, 5), "pattern": "[^aeiou]*[ae].*"} for _ in range(400)],
    }
    for name, rows in files.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    label_words = dict(enumerate(words[100:102]))
    classes = {"kind": "classification", "train": "reviews.jsonl", "prompt": "{sentence}", "label_words": label_words}
    reward = {"kind": "reward", "prompts": "prompts.jsonl", "reward": "zoray.rewards:pattern", "chat": False}
    runs: dict[str, dict[str, object]] = {
        "calibrated": {"task": classes, "trainable": {"calibrated": {"examples": 16}}},
        "all weights": {"task": classes, "find_rate": True},
        "adamw": {"task": {"kind": "causal_lm", "train": "short.jsonl", "chat": False}, "optimizer": "adamw"},
        "sampler": {"task": reward | {"max_new_tokens": 6}, "optimizer": "adamw"},
    }
    for name, keys in runs.items():
        (folder / f"{name}.yaml").write_text(yaml.safe_dump({"model": "model", "max_steps": 200, **keys}))


def config_of(folder: Path, name: str, *keys: str) -> RunConfig:
    """Return a run for the CPU whose passes have the default size on one GPU."""
    path = folder / f"{name}.yaml"
    on_gpu = load(path, ["gpus_per_replica=1", "replicas=1"])
    return load(path, [*(f"{key}={size}" for key, size in on_gpu.plan.pass_sizes.items()), *keys])


@contextmanager
def as_for_a_large_model() -> Iterator[None]:
    """Take the branches of an 8B model in bfloat16 on a large GPU, and keep the libraries quiet."""
    transformers.logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    with (
        warnings.catch_warnings(action="ignore"),
        patch.object(fused, "merges", lambda *_: False),
        patch.object(headroom, "free_bytes", lambda _: 1 << 40),
        patch.object(labels, "_WIDEST", VOCABULARY // 8),  # Llama 3 has eight slices of its vocabulary
    ):
        yield


def peers(folder: Path, device: str, dtype: str) -> dict[str, Work]:
    """Return a plain forward, `peft`'s forward and backward pass, and its `generate`, each with the rows of a pass."""

    def load_model() -> Any:
        return transformers.AutoModelForCausalLM.from_pretrained(folder / "model", dtype=getattr(torch, dtype))

    def batch_of(rows: int) -> dict[str, torch.Tensor]:
        ids = torch.randint(1, VOCABULARY, (rows, 4))
        mask = torch.ones_like(ids)
        mask[0, -1] = 0
        return {"input_ids": ids.to(device), "attention_mask": mask.to(device)}

    adapter = peft.LoraConfig(r=2, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
    plain = load_model().to(device).eval()
    lora = peft.get_peft_model(load_model(), adapter).to(device).eval()
    sixteen = batch_of(16)
    eight = batch_of(8)
    prompts = {name: tensor.flip(1) for name, tensor in batch_of(32).items()}
    sampling = {"max_new_tokens": 6, "do_sample": True, "top_k": 0, "pad_token_id": 0, "eos_token_id": VOCABULARY - 1}

    @torch.no_grad()
    def forward() -> float:
        return float(plain(**sixteen, use_cache=False, logits_to_keep=1).logits.logsumexp(2).mean())

    return {
        "forward": Work(forward, plain),
        "peft": Work(lambda: lora(**eight, labels=eight["input_ids"], use_cache=False).loss.backward(), lora),
        "generate": Work(partial(lora.generate, **prompts, **sampling), lora, generates=True),
    }


def passes(folder: Path, device: str, dtype: str) -> dict[str, Work]:
    """Return a whole pass of each recipe, from its examples to its message, and the sampling of one with rewards."""
    runs = {name: LocalRun(config_of(folder, name, f"dtype={dtype}"), device=device) for name in PEERS}
    works = {name: Work(partial(run.worker.run_pass, 0, 1), run.model) for name, run in runs.items()}
    run = runs["sampler"]
    recipe: Any = run.worker.recipe
    recipe.estimator.set_up(run.replica.prepared_runner)
    sample = partial(recipe.source.samples, run.replica, 0, *run.batches.of_pass(0, 0))
    return works | {"sampler": Work(sample, run.model, generates=True)}


def readings(work: Work, read: Callable[[], Any]) -> list[Any]:
    """Run a work, and return what `read` gives before and after it, or before each token after the first two."""
    if not work.generates:
        return [read(), (work.run(), read())[1]]
    values = []
    with work.model.get_input_embeddings().register_forward_pre_hook(lambda *_: values.append(read())):
        work.run()
    return values[2:]


def count(folder: Path) -> dict[str, dict[str, float]]:
    """Return the kernels and synchronizations of each work with `LAYERS` layers, in bfloat16."""
    from tests.support import imitated_cuda
    from tests.support.imitated_cuda.streams import tally

    imitated_cuda.install()
    counts = []
    for layers in _COUNTED_LAYERS:
        inputs = folder / f"{layers} layers"
        write_runs(inputs, layers)
        works = peers(inputs, "cuda", "bfloat16") | passes(inputs, "cuda", "bfloat16")
        with patch.object(Graphs, "run", lambda _, __, function, *arguments: function(*arguments)):  # no capture
            works["adamw"].run()  # the first call also uploads the tables of the rounding
            pairs = {name: readings(work, tally.copy)[:2] for name, work in works.items()}
        counts.append({name: after - before for name, (before, after) in pairs.items()})
    replayed: dict[str, float] = {name: _replayed_launches(inputs, name, tally) for name in PEERS if name != "sampler"}
    replayed["sampler"] = _token_launches(inputs, tally)
    if imitated_cuda.streams.faults:
        raise RuntimeError(f"A GPU would not run this: {imitated_cuda.streams.faults}")
    few, more = counts
    further = (LAYERS - _COUNTED_LAYERS[0]) / (_COUNTED_LAYERS[1] - _COUNTED_LAYERS[0])
    counted: dict[str, dict[str, float]] = {
        name: {what: round(tally[what] + further * (more[name][what] - tally[what])) for what in ("kernels", "waits")}
        for name, tally in few.items()
    }
    return counted | {name: counted[name] | {"replayed": launches} for name, launches in replayed.items()}


def _replayed_launches(folder: Path, name: str, tally: Counter[str]) -> int:
    """Return the median launches of a run's first passes. Its depth does not change those of a replay."""
    worker = LocalRun(config_of(folder, name, "dtype=bfloat16", "max_steps=8"), device="cuda").worker
    launches = []
    for step in range(7):
        before = tally["kernels"]
        worker.run_pass(step, 0)
        launches.append(tally["kernels"] - before)
    return median_low(launches)


def _token_launches(folder: Path, tally: Counter[str]) -> float:
    """Return the mean launches of a token in a pass after the first, between that of its prompts and its last."""
    run = LocalRun(config_of(folder, "sampler", "dtype=bfloat16", "task.max_new_tokens=18"), device="cuda")
    run.worker.run_pass(0, 0)
    counts = []
    step = PackedDecoder.step

    def counted(decoder: PackedDecoder) -> object:
        counts.append(tally["kernels"])
        return step(decoder)

    with patch.object(PackedDecoder, "step", counted):
        run.worker.run_pass(0, 0)
    return (counts[-1] - counts[1]) / (len(counts) - 2)


if __name__ == "__main__":
    with as_for_a_large_model():
        print(json.dumps(count(Path(sys.argv[1]))))
