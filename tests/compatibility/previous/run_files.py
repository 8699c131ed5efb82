"""A few hundred run files, and what each of them trains: its keys, its rates, its passes and their examples.

    python -m tests.compatibility.previous.run_files

resolves them with the code of the commit in release.toml, and writes run_files.json. Run it after a release, and after
a change of these files. The test compares today's code with that record, and so needs no history of git.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import subprocess
import sys
import tempfile
from itertools import product
from pathlib import Path

from tests.compatibility.previous.tree import read_release
from tests.support.paths import MODEL, ROOT
from zoray._core.batches import Batches
from zoray._core.config.load import load
from zoray._core.data.load import load_task
from zoray._core.models.source import load_tokenizer
from zoray._core.schema.fixed import fixed_keys
from zoray.errors import ConfigError

RECORD = Path(__file__).with_suffix(".json")

_TWO_WORDS = {"kind": "classification", "prompt": "{text} It is", "label_words": {0: "not", 1: "a"}}
_THREE_WORDS = _TWO_WORDS | {"label_words": {0: "not", 1: "a", 2: "the"}}
_REWARD = {"reward": "zoray.rewards:exact", "max_new_tokens": 4}

TASKS = {
    "texts": ({"max_length": 16}, 150, lambda n: {"text": f"Return item {n} of the list."}),
    "completions": ({}, 150, lambda n: {"prompt": f"Item {n} is", "completion": " valid." * (1 + n % 3)}),
    "labels": ({}, 150, lambda n: {"text": f"Item {n}", "label": n % 2}),
    "two-words": (_TWO_WORDS, 150, lambda n: {"text": f"Item {n}", "label": n % 2}),
    "three-words": (_THREE_WORDS, 150, lambda n: {"text": f"Item {n}", "label": n % 3}),
    "pairs": ({}, 150, lambda n: {"prompt": f"Item {n} is", "chosen": " valid.", "rejected": " missing."}),
    "rewards": (_REWARD, 150, lambda n: {"prompt": f"Item {n} is", "answer": "valid"}),
    "probe": ({}, 4200, lambda n: {"text": f"Item {n}", "label": n % 2}),
}
"""For each task, its keys, its number of rows, and a function that returns the n-th row.

`probe` has more rows than a linear probe reads, and is only for `trainable: head`.
"""

_OF_BOTH = (
    "",
    "learning_rate=0.01",
    "num_train_epochs=2",
    "max_steps=50 warmup_steps=0.1",
    "replicas=4",
    "grow=replicas max_batch_size=512",
)
_OF_BACKPROP = ("batch_size=32", "per_pass_batch_size=2", "batch_size.0=8 batch_size.4=32", "trainable.lora.r=8")
_OF_SPSA = ("directions=96", "directions=512", "directions_per_pass=64", "per_direction_batch_size=2")
_WITHOUT_RECIPE = (
    "method=mezo",
    "method=fzoo",
    "method=curvature",
    "method=grouped",
    "trainable=lora",
    "trainable=subspace",
    "trainable=full",
    "estimator=backprop",
    "optimizer=muon",
)

OVERRIDES = [
    " ".join(words).strip()
    for words in (
        *product(["optimizer=adamw"], _OF_BOTH + _OF_BACKPROP),
        *product(["", "trainable=calibrated", "trainable=head"], _OF_BOTH + _OF_SPSA),
        *product(_WITHOUT_RECIPE, ["", "learning_rate=0.01"]),
    )
]
"""What each task's run files have beside the model and the task. A default may depend on which other keys are there."""


def resolve(name: str, folder: Path, overrides: list[str]) -> dict[str, dict | str]:
    """Return for each line of overrides what the run of a task trains, or the error that refuses it."""
    keys, count, row = TASKS[name]
    (folder / f"{name}.jsonl").write_text("".join(json.dumps(row(number)) + "\n" for number in range(count)))
    path = folder / f"{name}.yaml"
    path.write_text(json.dumps({"model": str(MODEL), "dtype": "float32", "task": keys | {"train": f"{name}.jsonl"}}))
    meanings = {}
    tokenizer = None
    for line in overrides:
        try:
            config = load(path, line.split())
        except ConfigError as error:
            meanings[line] = error.what
        else:
            tokenizer = tokenizer or load_tokenizer(config)
            meanings[line] = _meaning(config, load_task(config, tokenizer))
    return json.loads(json.dumps(meanings))


def _meaning(config, task) -> dict:
    # A new version of the rules is no change by itself. What it does to the examples is.
    keys = {key: value for key, value in fixed_keys(config).items() if key not in ("data_rules", "model_rules")}
    rates = [f"{config.rate_at(step):.6g}" for step in (0, config.max_steps // 2, config.max_steps - 1)]
    return (
        keys | {"max_steps": config.max_steps, "rates": rates, "passes": len(config.passes)} | _examples(config, task)
    )


def _examples(config, task) -> dict:
    """Return the count and a digest of all examples of a linear probe, or of a pass in each of the first two steps."""
    source = Batches(config, task)
    if config.trainable_rule.is_linear_probe:
        batches = source.of_linear_probe()
    else:
        batches = [*source.of_pass(0, 0), *source.of_pass(1, len(config.passes) - 1)]
    tokens = [batch[name].tolist() for batch in batches for name in ("input_ids", "labels") if name in batch]
    digest = hashlib.sha256(json.dumps(tokens).encode()).hexdigest()[:12]
    return {"rows": sum(len(batch["input_ids"]) for batch in batches), "tokens": digest}


def recorded(name: str) -> dict[str, dict]:
    """Return the meanings of a task's run files in the previous release, without the files that it refused."""
    meanings = json.loads(RECORD.read_text("utf-8"))[name]
    shared = meanings.pop("all")
    return {line: shared | meaning for line, meaning in meanings.items()}


def _print_record(commit: str) -> None:
    """Print JSON with a line for each run file. What all files of a task share is in its line `all`."""
    logging.disable(logging.WARNING)
    sections = [f'"commit": "{commit}"']
    for name in TASKS:
        overrides = [line for line in OVERRIDES if name != "probe" or "trainable=head" in line]
        valid = {line: keys for line, keys in resolve(name, Path.cwd(), overrides).items() if isinstance(keys, dict)}
        first = next(iter(valid.values()))
        shared = dict(item for item in first.items() if all(item in keys.items() for keys in valid.values()))
        own = {line: {key: keys[key] for key in keys if key not in shared} for line, keys in valid.items()}
        lines = ",\n".join(f' "{line}": {json.dumps(keys)}' for line, keys in ({"all": shared} | own).items())
        sections.append(f'"{name}": {{\n{lines}\n}}')
    print("{\n" + ",\n".join(sections) + "\n}")


def _record(commit: str) -> None:
    """Run this module in a folder that has the release's package, which then comes first in Python's path."""
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", commit, "zoray"], cwd=ROOT)
        subprocess.run(["tar", "-xf", "-"], cwd=folder, input=archive, check=True)
        environment = os.environ | {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}", "ZORAY_CACHE": f"{folder}/cache"}
        program = f"from {__spec__.name} import _print_record; _print_record({commit!r})"
        RECORD.write_bytes(subprocess.check_output([sys.executable, "-c", program], cwd=folder, env=environment))


if __name__ == "__main__":
    _record(read_release().commit)
