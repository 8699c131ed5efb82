"""Three steps of a real length, as run files that Zoray and TRL both train. Their text is Python's own manual."""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from pydoc_data.topics import topics
from typing import NamedTuple

from benchmarks.support.common import sized
from zoray.run_file.load import dump, load

ROWS = 16
"""Rows of each data set."""

_NEW_TOKENS = sized(128, 8)
_STORIES = ("a lighthouse", "a train", "a garden", "a winter", "a market", "a river", "a library", "a storm")


class Work(NamedTuple):
    """A step, and the keys of its run."""

    figure: str
    keys: Sequence[str]


WORK = {
    "row": Work(
        "a step on one row of 2,048 tokens",
        ["task.kind=causal_lm", "task.max_length=2048", "batch_size=1"],
    ),
    "completions": Work(
        "a step of 8 completions of up to 128 tokens",
        ["task.kind=reward", "task.reward=zoray.rewards:overlap", f"task.max_new_tokens={_NEW_TOKENS}", "batch_size=1"],
    ),
    "pairs": Work(
        "a step of DPO on 2 pairs, with rows of 512 tokens, half of them prompt",
        ["loss=dpo", "task.max_length=520", "batch_size=2"],
    ),
}


def passages(model: str, tokens: int) -> Iterator[str]:
    """Yield consecutive texts of up to this number of tokens. Each begins with a space, so none merges with another."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    words = [f" {word}" for word in " ".join(topics.values()).split()]
    first = 0
    while True:
        ids = tokenizer(words[first : first + tokens], add_special_tokens=False).input_ids
        count = max(1, bisect_right(list(accumulate(map(len, ids))), tokens))
        yield "".join(words[first : first + count])
        first += count


def _rows(name: str, model: str) -> list[dict[str, str]]:
    if name == "completions":
        answer = "once upon a time there was a small town and the people of it"
        return [{"prompt": f"Write a long story about {topic}.", "answer": answer} for topic in _STORIES]
    texts = passages(model, sized(2047 if name == "row" else 255, 31))  # the end token follows
    columns = ["text"] if name == "row" else ["prompt", "chosen", "rejected"]
    return [{column: next(texts) for column in columns} for _ in range(ROWS)]


def write_run(name: str, folder: Path, model: str, keys: Sequence[str] = ()) -> Path:
    """Write the data and the run file of a `WORK`, and return the run file."""
    data = folder / f"{name}.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in _rows(name, model)))
    # At this rate, completions stay as long as they are.
    common = [f"model={model}", f"task.train={data}", "optimizer=adamw", "learning_rate=1e-5", "max_steps=8"]
    config = load(Path(__file__).with_name("learning.yaml"), [*common, "replicas=1", *WORK[name].keys, *keys])
    run_file = folder / f"{name}.yaml"
    run_file.write_text(dump(config))
    return run_file
