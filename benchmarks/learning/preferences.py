"""DPO on preference pairs, beside TRL's `DPOTrainer`.

    python -m benchmarks.learning.preferences DATA

DATA is the folder of data sets. Its folder `polite` has model-generated pairs, from Raschka's LLMs-from-scratch (2024,
Apache-2.0). Both sides train an adapter of rank 2 for the same steps, with a `beta` of 0.1, and Zoray evaluates both.
Nothing is timed.

Zoray has its default rate, which was chosen on these pairs. TRL has the best of 0.0003, 0.001 and 0.003.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.support.commands import evaluate, load_adapter, trl_adapter
from benchmarks.support.common import ALL_HELD_OUT, FEW_STEPS, MODEL, SUPPORT
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import load
from zoray.schema import RunConfig

STEPS = 40
BATCH_SIZE = 8
HELD_OUT = 200
TRL_RATE = 3e-3


def configure(pairs: Path, rate: float | None) -> RunConfig:
    """Return the run on a folder of pairs. Without a rate it has the default."""
    files = [f"task.train={pairs / 'train.jsonl'}", f"task.eval={pairs / 'validation.jsonl'}"]
    sizes = [f"max_steps={STEPS}", f"batch_size={BATCH_SIZE}", f"max_eval_samples={HELD_OUT}"]
    keys = [f"model={MODEL}", "optimizer=adamw", "loss=dpo", *files, *sizes, f"learning_rate={json.dumps(rate)}"]
    return load(SUPPORT / "learning.yaml", [*keys, ALL_HELD_OUT, *FEW_STEPS])


def held_out(config: RunConfig, adapter: Path | None = None) -> tuple[float, float]:
    """Return the accuracy and the loss of TRL's adapter, or else those after Zoray's own steps."""
    run = LocalRun(config)
    if adapter is None:
        list(run.steps())
    else:
        load_adapter(run.model, adapter)
    total = evaluate(run)
    accuracy = total.correct / total.count
    text = f"{accuracy:.3f} at {config.peak_rate:g} (loss {total.loss:.3f})"
    print(config.task.train, "TRL" if adapter else "Zoray", text, flush=True)
    return accuracy, total.loss


def main() -> None:
    """Train both sides, and record the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    pairs = parser.parse_args().data.resolve() / "polite"
    ours, our_loss = held_out(configure(pairs, None))
    config = configure(pairs, TRL_RATE)
    with TemporaryDirectory() as folder:
        theirs, their_loss = held_out(config, trl_adapter(config, Path(folder, "trl")))
    record(__file__, [Figure("polite", ours=ours, ours_loss=our_loss, baseline=theirs, baseline_loss=their_loss)])


if __name__ == "__main__":
    main()
