"""DPO on real preferences, beside TRL's `DPOTrainer`: python -m benchmarks.preferences DATA [--keep FOLDER].

DATA is that of benchmarks.learning, with a folder `polite` whose rows are pairs. The pairs of GSM8K are made here: a
solution is chosen over its copy with a wrong first result. Both sides train the same adapter for the same steps, and
Zoray evaluates both. Nothing is timed.
"""

from __future__ import annotations

import argparse
import json
import random
import re
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.commands import evaluate, load_adapter, trl_adapter
from benchmarks.common import MODEL, Row, write_section
from zoray._core.config.load import load
from zoray._core.schema import RunConfig
from zoray._core.step import LocalRun

STEPS = {"polite": 40, "gsm8k": 20}
BATCH_SIZE = 8
HELD_OUT = 200
RATES = (3e-4, 1e-3, 3e-3)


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
    return load(Path(__file__).with_name("learning.yaml"), keys)


def held_out(config: RunConfig, adapter: Path | None = None) -> tuple[float, str]:
    """Return the accuracy of TRL's adapter, or else after Zoray's own steps, and a description."""
    run = LocalRun(config)
    if adapter is None:
        list(run.steps())
    else:
        load_adapter(run.model, adapter)
    total = evaluate(run)
    accuracy = total.correct / total.count
    text = f"{accuracy:.3f} at {config.peak_rate:g} (loss {total.loss:.3f})"
    print(config.task.train, "TRL" if adapter else "Zoray", text, flush=True)
    return accuracy, text


def compare(pairs: Path, folder: Path) -> Row:
    """Train at Zoray's default rate, and let TRL train at each of its rates."""
    ours, described = held_out(configure(pairs, None))
    configs = [configure(pairs, rate) for rate in RATES]
    theirs = [
        held_out(config, trl_adapter(config, folder / f"{pairs.name}-{config.peak_rate:g}")) for config in configs
    ]
    figure = f"{pairs.name}, {STEPS[pairs.name]} steps of {BATCH_SIZE}: held-out accuracy; TRL's"
    text = f"{described}; {', '.join(text for _, text in theirs)}"
    return Row(figure, text, "≥ TRL's best less 0.02", ours >= max(theirs)[0] - 0.02)


def at_rates(pairs: Path, rates: list[float]) -> Row:
    """Train at other rates than the default."""
    text = ", ".join(held_out(configure(pairs, rate))[1] for rate in rates)
    return Row(f"{pairs.name}: Zoray at other rates", text, "reported", None)


def main() -> None:
    """Write the section `preferences` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--keep", type=Path, help="folder in which TRL's adapters are kept for the next time")
    parser.add_argument("--tasks", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--rates", nargs="+", type=float, help="let Zoray alone train, at these rates")
    args = parser.parse_args()
    with TemporaryDirectory() as name:
        folder = (args.keep or Path(name)).resolve()
        folder.mkdir(exist_ok=True)
        write_gsm8k(args.data, folder / "gsm8k")
        pairs = {"polite": args.data.resolve() / "polite", "gsm8k": folder / "gsm8k"}
        rows = [
            at_rates(pairs[task], args.rates) if args.rates else compare(pairs[task], folder) for task in args.tasks
        ]
    write_section("preferences", "DPO", "python -m benchmarks.preferences DATA", rows, add=True)


if __name__ == "__main__":
    main()
