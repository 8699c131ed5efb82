"""What finished runs have learned from their rewards: python -m benchmarks.reward RUN...

    python configs/reward/make_data.py
    zoray train configs/reward/one-word.yaml run_name=one-word
    python -m benchmarks.reward runs/one-word

The rewards are those of the held-out prompts. Run it at the commit that trained the runs.
"""

from __future__ import annotations

import argparse
import math
import statistics

from benchmarks.common import Row, write_section
from zoray.runs import RunFolder


def outcome(folder: RunFolder) -> Row:
    """The mean reward before and after a run. The tables hold it as a loss, with the opposite sign."""
    first, *_, last = folder.rows("evaluations")
    rises = [before - after for before, after in zip(first["part_losses"], last["part_losses"], strict=True)]
    error = statistics.stdev(rises) / math.sqrt(len(rises))
    minutes = sum(row["seconds"] for row in folder.rows("steps")) / 60
    text = (
        f"{-first['loss']:.2f} to **{-last['loss']:.2f}** in {last['step']} steps, {minutes:.0f} min; "
        f"standard error of the rise {error:.2f}"
    )
    return Row(f"{folder.name}: mean reward of {last['count']} held-out prompts", text, "reported", None)


def main() -> None:
    """Add rows to the section `reward` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="+", help="names or folders")
    rows = [outcome(RunFolder.find(run)) for run in parser.parse_args().runs]
    write_section("reward", "Rewards", "python -m benchmarks.reward RUN...", rows, add=True)


if __name__ == "__main__":
    main()
