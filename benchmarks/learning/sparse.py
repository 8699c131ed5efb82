"""A sparse gradient: LoRA on the embeddings alone, trained with `optimizer: adamw` and with torch's AdamW.

Each token has its own weights in the adapter, and they have a gradient only in a step that reads the token. Both sides
start from the same adapter, and read the same batches of Python's reference.

python -m benchmarks.learning.sparse
"""

from __future__ import annotations

import json
from pathlib import Path
from pydoc_data.topics import topics
from tempfile import TemporaryDirectory

import torch

from benchmarks.support.common import MODEL, sized
from benchmarks.support.figures import Figure, record
from benchmarks.support.learning_tasks import lora_steps
from tests.support.local_run import LocalRun
from zoray.schema import RunConfig

STEPS = sized(30, 3)
BATCH_SIZE = 4
RATE = 0.0003
"""The default for embeddings: a tenth of that for linear layers, with which the loss rises on both sides."""


def configure(folder: Path, rate: float) -> RunConfig:
    """Return the run. Its data are written into the folder, with every tenth paragraph held out."""
    paragraphs = (" ".join(part.split()) for text in topics.values() for part in text.split("\n\n"))
    lines = [json.dumps({"text": text}) + "\n" for text in dict.fromkeys(paragraphs) if len(text) > 200]
    (folder / "eval.jsonl").write_text("".join(lines[::10]))
    (folder / "train.jsonl").write_text("".join(line for number, line in enumerate(lines) if number % 10))
    files = {split: str(folder / f"{split}.jsonl") for split in ("train", "eval")}
    return RunConfig.model_validate(
        {
            "model": MODEL,
            "dtype": "float32",
            "task": {"kind": "causal_lm", **files, "max_length": 32},
            "optimizer": "adamw",
            "trainable": {"lora": {"target_modules": ["embed_tokens"]}},
            "learning_rate": rate,
            "lr_scheduler_type": "linear",
            "batch_size": BATCH_SIZE,
            "max_steps": STEPS,
            "max_eval_samples": 32,
        }
    )


def movements(run: LocalRun) -> tuple[float, float]:
    """Return the RMS of the weights of the tokens that training has read, and of the others, in learning rates."""
    (weights,) = (weight.detach() for name, weight in run.model.named_parameters() if "lora_embedding_A" in name)
    batch = run.task.batch(run.task.of_step(run.config.seed, 0, STEPS * BATCH_SIZE))
    is_read = torch.zeros(weights.shape[1], dtype=torch.bool)
    is_read[batch["input_ids"][:, :-1][batch["attention_mask"][:, 1:].bool()]] = True  # a last token predicts nothing
    read, others = (float(weights[:, tokens].square().mean().sqrt()) / RATE for tokens in (is_read, ~is_read))
    return read, others


def train(folder: Path, rate: float) -> tuple[float, list[LocalRun]]:
    """Train both ways. Return the held-out loss before, and the runs of Zoray and of torch."""
    config = configure(folder, rate)
    ours = LocalRun(config)
    before = ours.evaluate().loss
    list(ours.steps())
    theirs = LocalRun(config, ours.task)
    list(lora_steps(config, theirs.model, theirs.task, rate, BATCH_SIZE))
    return before, [ours, theirs]


def main() -> None:
    """Train at `RATE` and at the rate of linear layers. The tokens' weights start at 0."""
    with TemporaryDirectory() as folder:
        before, runs = train(Path(folder), RATE)
        losses = [run.evaluate().loss for run in runs]
        read, others = zip(*map(movements, runs), strict=True)
        _, runs = train(Path(folder), 10 * RATE)
        at_default = [run.evaluate().loss for run in runs]
    tenth = Figure("low-rate", before=before, ours=losses[0], baseline=losses[1], read=read, unread=others)
    record(__file__, [tenth, Figure("default-rate", ours=at_default[0], baseline=at_default[1])])


if __name__ == "__main__":
    main()
