"""DPO on real preferences, beside TRL's `DPOTrainer`.

    python -m benchmarks.learning.preferences DATA [--keep FOLDER]

DATA is the folder of data sets, with a folder `polite` whose rows are pairs. The pairs of GSM8K are made here: a
solution is chosen over its copy with a wrong first result. Both sides train the same adapter for the same steps, and
Zoray evaluates both. Nothing is timed.

The adapter has rank 2, and `beta` is 0.1. `polite` has model-generated pairs, from Raschka's LLMs-from-scratch (2024,
Apache-2.0).
"""

from __future__ import annotations

import argparse
import json
import random
import re
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.support.commands import evaluate, load_adapter, trl_adapter
from benchmarks.support.common import ALL_HELD_OUT, FEW_STEPS, MODEL, SUPPORT, sized
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import load
from zoray.schema import RunConfig

STEPS = {"polite": 40, "gsm8k": 20}
BATCH_SIZE = 8
HELD_OUT = 200
RATES = sized((3e-4, 1e-3, 3e-3), (1e-3,))


def with_a_slip(row: dict[str, str], rng: random.Random) -> dict[str, str] | None:
    """Return a pair from a problem of GSM8K, or None if its first result is no whole number."""
    first = re.search(r"=(\d+)>>\1\b(?![.,]\d)", row["answer"])
    if first is None:
        return None
    right = int(first[1])
    wrong = rng.choice([number for number in range(max(1, right - 9), right + 10) if number != right])
    before = row["answer"][: first.end() - len(first[1])]
    after = re.sub(rf"\b{right}\b", str(wrong), row["answer"][len(before) :])
    chosen, rejected = (" " + re.sub("<<.*?>>", "", text) for text in (row["answer"], before + after))
    return {"prompt": f"Question: {row['question']}\nAnswer:", "chosen": chosen, "rejected": rejected}


def write_gsm8k(data: Path, folder: Path) -> None:
    """Write pairs of the shortest problems, which a CPU gets through."""
    rng = random.Random(0)
    lines = (data / "gsm8k" / "train.jsonl").read_text().splitlines()
    pairs = [json.dumps(pair) + "\n" for line in lines if (pair := with_a_slip(json.loads(line), rng))]
    shortest = sorted(pairs, key=len)[: HELD_OUT + STEPS["gsm8k"] * BATCH_SIZE]
    rng.shuffle(shortest)
    folder.mkdir(exist_ok=True)
    (folder / "validation.jsonl").write_text("".join(shortest[:HELD_OUT]))
    (folder / "train.jsonl").write_text("".join(shortest[HELD_OUT:]))


def configure(pairs: Path, rate: float | None) -> RunConfig:
    """Return the run on a folder of pairs. Without a rate it has the default."""
    files = [f"task.train={pairs / 'train.jsonl'}", f"task.eval={pairs / 'validation.jsonl'}"]
    sizes = [f"max_steps={STEPS[pairs.name]}", f"batch_size={BATCH_SIZE}", f"max_eval_samples={HELD_OUT}"]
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


def compare(pairs: Path, folder: Path) -> Figure:
    """Train at Zoray's default rate, and let TRL train at each of its rates."""
    ours, loss = held_out(configure(pairs, None))
    configs = [configure(pairs, rate) for rate in RATES]
    theirs = [
        held_out(config, trl_adapter(config, folder / f"{pairs.name}-{config.peak_rate:g}")) for config in configs
    ]
    accuracies, losses = zip(*theirs, strict=True)
    return Figure(pairs.name, ours=ours, ours_loss=loss, rates=RATES, baseline=accuracies, baseline_losses=losses)


def at_rates(pairs: Path, rates: list[float]) -> Figure:
    """Train at other rates than the default."""
    accuracies, losses = zip(*(held_out(configure(pairs, rate)) for rate in rates), strict=True)
    return Figure(f"{pairs.name}-rates", rates=rates, accuracies=accuracies, losses=losses)


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--keep", type=Path, help="folder in which TRL's adapters are kept for the next time")
    parser.add_argument("--tasks", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--rates", nargs="+", type=float, help="let Zoray alone train, at these rates")
    args = parser.parse_args()
    with TemporaryDirectory() as name:
        folder = (args.keep or Path(name)).resolve()
        folder.mkdir(exist_ok=True)
        data = args.data.resolve()
        write_gsm8k(data, folder / "gsm8k")
        pairs = {"polite": data / "polite", "gsm8k": folder / "gsm8k"}
        figures = [
            at_rates(pairs[task], args.rates) if args.rates else compare(pairs[task], folder) for task in args.tasks
        ]
    record(__file__, figures)


if __name__ == "__main__":
    main()
