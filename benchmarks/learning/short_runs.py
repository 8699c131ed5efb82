"""What a table of 64 rows learns in one epoch, and in some fixed numbers of steps.

    python -m benchmarks.learning.short_runs DATA [CASE ...]

DATA has the folders trec, sst2 and e2e, with train.jsonl and validation.jsonl. Each run has its own default rate and
schedule. The figure is the eval loss of its last step, on 128 held-out rows. There is one seed.
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
from pathlib import Path

import torch

from benchmarks.spsa.mezo_table import PROMPTS
from benchmarks.support.common import ALL_HELD_OUT, sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import RunFile

ROWS = 64
LENGTHS = (16, 32, 64)

_WORDS = ["model=distilbert/distilroberta-base", "task.template=trec", f"task.prompt={json.dumps(PROMPTS['trec'])}"]
_HEAD = ["model=sentence-transformers/all-MiniLM-L6-v2", "task.text_column=sentence"]
_TEXT = ["model=distilbert/distilgpt2", 'task.prompt="{facts}"', "task.text_column=text", "task.chat=false"]

CASES = {
    "adamw-words": ("trec", ["optimizer=adamw", *_WORDS]),
    "adamw-head": ("sst2", ["optimizer=adamw", *_HEAD]),
    "adamw-text": ("e2e", ["optimizer=adamw", *_TEXT]),
    "calibrated-head": ("sst2", ["trainable=calibrated", *_HEAD]),
    "calibrated-text": ("e2e", ["trainable=calibrated", *_TEXT]),
}
"""The data and the keys of each case. With label words, `calibrated` has a rule of its own (spsa/few_examples.py)."""


def eval_loss(keys: list[str]) -> tuple[int, float]:
    """Train, and return the number of steps and the eval loss."""
    run = LocalRun(RunFile(None, [*keys, f"max_eval_samples={sized(128, 8)}", ALL_HELD_OUT]).complete())
    list(run.steps())
    result = run.evaluate()
    print(f"{run.config.max_steps} steps: {result.text(run.config.task.metric)}", flush=True)
    return run.config.max_steps, result.loss


def measure(data: Path, case: str, folder: Path) -> Figure:
    """Return a case's eval loss after each length."""
    task, keys = CASES[case]
    lines = (data / task / "train.jsonl").read_text().splitlines(keepends=True)
    (folder / "train.jsonl").write_text("".join(random.Random(0).choices(lines, k=sized(ROWS, 24))))
    keys = [*keys, f"task.train={folder / 'train.jsonl'}", f"task.eval={data / task / 'validation.jsonl'}"]
    steps, of_epoch = eval_loss([*keys, "num_train_epochs=1"])
    short, medium, long = (eval_loss([*keys, f"max_steps={sized(length, 1)}"])[1] for length in LENGTHS)
    return Figure(case, steps=steps, epoch=of_epoch, steps16=short, steps32=medium, steps64=long)


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("cases", nargs="*", default=list(CASES), help="default: all")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for case in args.cases:
        with tempfile.TemporaryDirectory() as folder:
            record(__file__, [measure(args.data.resolve(), case, Path(folder))])


if __name__ == "__main__":
    main()
