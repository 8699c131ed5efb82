"""A run that continues an adapter: at its default rate, and at the rate of a new adapter without a warmup.

    python -m benchmarks.learning.continued DATA [--keys "learning_rate=3e-4 warmup_steps=4" ...]

A first run trains an adapter on the first rows of a task, for three epochs. A second run continues it for one epoch:
on the same rows, where it has little to gain, or on the rows of the other task, where a lower rate costs progress.
The baseline is the first run's rate, which is also the default of any new adapter.
"""

from __future__ import annotations

import argparse
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, current_origin, record
from benchmarks.support.learning_tasks import configure
from tests.support.local_run import LocalRun
from zoray.step.trainables import make_trainable

TASKS = ("trec", "e2e")
BATCH_SIZE = 8
EPOCH = sized(15, 1)
"""Steps of an epoch."""

KEYS = ("optimizer=adamw", "dtype=bfloat16", f"batch_size={BATCH_SIZE}", "max_eval_samples=96")


def start(data: Path, folder: Path, task: str, keys: Sequence[str]) -> LocalRun:
    """Return a run on evenly spaced rows of a task, at step 0."""
    lines = (data / task / "train.jsonl").read_text().splitlines(keepends=True)
    count = EPOCH * BATCH_SIZE
    rows = folder / f"{task}.jsonl"
    rows.write_text("".join(lines[:: max(1, len(lines) // count)][:count]))
    return LocalRun(configure(data, task, [*KEYS, f"task.train={rows}", *keys]))


def final_loss(run: LocalRun) -> float:
    """Train to the end, and return the eval loss."""
    deque(run.steps(), maxlen=0)
    return run.evaluate().loss


def main() -> None:
    """Continue each task's adapter on that task, and the first one's also on the second."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--keys", nargs="*", default=[], help="sets of keys to try in place of the defaults")
    args = parser.parse_args()
    torch.set_num_threads(1)
    origin = current_origin()
    figures = []
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for task in TASKS:
            first = start(args.data, folder, task, [f"max_steps={3 * EPOCH}"])
            deque(first.steps(), maxlen=0)
            adapter = folder / f"{task}-adapter"
            make_trainable(first.config).save_adapter(first.model, adapter, None)
            for then in TASKS if task == TASKS[0] else [task]:
                keys = [f"from_adapter={adapter}", f"max_steps={EPOCH}", "seed=1"]
                baseline = start(args.data, folder, then, [*keys, f"learning_rate={first.config.peak_rate}"])
                before, undone = baseline.evaluate().loss, final_loss(baseline)
                for tried in args.keys or [""]:
                    ours = final_loss(start(args.data, folder, then, [*keys, *tried.split()]))
                    name = f"{task}, then {then} {tried}".strip()
                    figures.append(Figure(name, origin, before=before, baseline=undone, ours=ours))
    record(__file__, figures, is_trial=bool(args.keys))


if __name__ == "__main__":
    main()
