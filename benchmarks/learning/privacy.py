"""The example of docs/privacy.md on TREC, at ε = 6.

    python -m benchmarks.learning.privacy DATA

DATA is the folder of data sets. Only the example's data, its labels, its key and its epsilon are replaced. Each
result is one of three new keys, so its noise differs from run to run. The runs share the features of the rows, which
depend on no key. The baseline makes the same steps on the same features, without clipping and without noise.

The example's model and the defaults were chosen on two splits of the training data. The 500 test rows were evaluated
once, and give one accuracy a standard error of 1.5 points.
"""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from benchmarks.support.common import ALL_HELD_OUT, ROOT, sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.model.forward.batch import Batch, join_batches
from zoray.privacy.key import make_key
from zoray.run_file.load import load
from zoray.schema import RunConfig

KEYS = sized(3, 2)


def configure(data: Path, folder: Path, overrides: Sequence[str]) -> RunConfig:
    """Return the manual's example with TREC's files, and with a new key in an empty folder."""
    example = re.search(r"```yaml\n(.*?)```", (ROOT / "docs" / "privacy.md").read_text("utf-8"), re.DOTALL)
    assert example is not None
    (folder / "run.yaml").write_text(example[1])
    trec = (data / "trec").resolve()
    keys = [
        f"task.train={trec / 'train.jsonl'}",
        f"task.eval={trec / 'validation.jsonl'}",
        "task.labels=[0, 1, 2, 3, 4, 5]",
        "max_eval_samples=null",
        ALL_HELD_OUT,
        "privacy.epsilon=6",
        "privacy.public_eval=true",
        f"privacy.key={make_key(str(folder / 'key'))}",
    ]
    return load(folder / "run.yaml", [*keys, *overrides])


def without_privacy(run: LocalRun) -> float:
    """Train the run's probe anew with torch's AdamW, and return its accuracy in percent."""
    config = run.config
    weight = run.model.core.weight
    weight.data.zero_()
    optimizer = torch.optim.AdamW([weight], weight_decay=0.0)
    for step in range(config.max_steps):
        batch = join_batches(
            [run.batches.example(row) for row in run.task.of_step(config.seed, step, config.batch_size)]
        )
        optimizer.param_groups[0]["lr"] = config.rate_at(step)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(run.model(batch["hidden"], batch["logits"]), batch["labels"]).backward()
        optimizer.step()
    return 100 * run.evaluate().accuracy


def measure(data: Path, overrides: Sequence[str]) -> list[Figure]:
    """Train with each key, and once without privacy."""
    features: dict[int, Batch] = {}
    accuracies = []
    seconds = []
    for _ in range(KEYS):
        with TemporaryDirectory() as folder:
            started = time.process_time()
            run = LocalRun(configure(data, Path(folder), overrides))
            run.batches._training = features
            list(run.steps())
            seconds.append(time.process_time() - started)
            accuracies.append(100 * run.evaluate().accuracy)
            terms = run.worker.recipe.estimator.curator.budget.terms
    return [
        Figure(
            "trec",
            accuracies=accuracies,
            baseline=without_privacy(run),
            steps=terms.steps,
            batch_size=terms.batch_size,
            multiplier=terms.multiplier,
            cpu_seconds=seconds[0],
        )
    ]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("overrides", nargs="*")
    args = parser.parse_args()
    torch.set_num_threads(1)
    record(__file__, measure(args.data, args.overrides), is_trial=bool(args.overrides))


if __name__ == "__main__":
    main()
