"""A whole `zoray train` beside TRL's `SFTTrainer`, on all cores: python -m benchmarks.whole_command DATA.

DATA is that of benchmarks.learning. Both sides train LoRA of rank 8 on all linear
layers for 20 steps of 8 rows of E2E, and evaluate 96 rows before and after. Both tokenize the data, and have the model
on disk. TRL runs without checkpointing, and its fastest setting for each dtype counts.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.commands import rows, zoray
from benchmarks.common import ROOT, Row, write_section
from benchmarks.learning_tasks import LORA, configure
from zoray._core.config.load import dump
from zoray._core.runs import RunFolder

STEPS = 20
BATCH_SIZE = 8
HELD_OUT = 96
RATE = 2e-3

TRL_SETTINGS = {
    "padded": {},
    "grouped by length": {"train_sampling_strategy": "group_by_length"},
}


def time_zoray(folder: Path, dtype: str) -> tuple[float, str]:
    """Return the seconds of the command, and a description of them."""
    keys = ["optimizer=adamw", LORA, f"max_steps={STEPS}", f"batch_size={BATCH_SIZE}", f"learning_rate={RATE}"]
    (folder / "run.yaml").write_text(dump(configure(folder, "e2e", [*keys, f"dtype={dtype}", f"run_name={dtype}"])))
    os.environ["ZORAY_CACHE"] = str(folder / f"cache-{dtype}")
    started = time.perf_counter()
    done = zoray("train", "run.yaml", folder=folder)
    seconds = time.perf_counter() - started
    assert done.returncode == 0, done.stderr
    run = folder / "runs" / dtype
    in_steps = sum(row["seconds"] for row in rows(run))
    loss = RunFolder(run).last("evaluations")["loss"]
    return seconds, f"{seconds:.0f} s, {in_steps:.0f} s of them in steps, loss {loss:.2f}"


def time_trl(folder: Path, dtype: str, setting: str) -> tuple[float, str]:
    """Return the seconds of TRL's script, and a description of them."""
    settings = {"bf16": dtype == "bfloat16", "model_init_kwargs": {"dtype": dtype}, **TRL_SETTINGS[setting]}
    arguments = map(str, (folder, STEPS, BATCH_SIZE, RATE, json.dumps(settings)))
    environment = os.environ | {"OMP_NUM_THREADS": str(os.cpu_count()), "HF_HUB_DISABLE_TELEMETRY": "1"}
    started = time.perf_counter()
    output = subprocess.check_output(
        [sys.executable, "-m", "benchmarks.trl_sft", *arguments], cwd=ROOT, env=environment
    )
    seconds = time.perf_counter() - started
    return seconds, f"{seconds:.0f} s {setting}, loss {float(output.split()[-1]):.2f}"


def main() -> None:
    """Write the section `whole-command` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--dtypes", nargs="+", default=["float32", "bfloat16"])
    parser.add_argument("--settings", nargs="+", choices=TRL_SETTINGS, default=list(TRL_SETTINGS))
    args = parser.parse_args()
    measured = []
    with TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "e2e").mkdir()
        shutil.copyfile(args.data / "e2e" / "train.jsonl", folder / "e2e" / "train.jsonl")
        held_out = (args.data / "e2e" / "validation.jsonl").read_text().splitlines(keepends=True)[:HELD_OUT]
        (folder / "e2e" / "validation.jsonl").write_text("".join(held_out))
        for dtype in args.dtypes:
            ours, described = time_zoray(folder, dtype)
            theirs = sorted(time_trl(folder, dtype, setting) for setting in args.settings)
            ratio = ours / theirs[0][0]
            text = f"{ratio:.2f}; {described} / {'; '.join(text for _, text in theirs)}"
            measured.append(Row(f"`zoray train` / TRL's fastest, both in {dtype}", text, "≤ 0.5", ratio <= 0.5))
    write_section("whole-command", "A whole command", "python -m benchmarks.whole_command DATA", measured, add=True)


if __name__ == "__main__":
    main()
