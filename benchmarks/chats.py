"""Times the preparation of short chats, from the file to the cache, under `data_rules` 3 and 2.

Each measurement is a forked process on one CPU, and counts CPU time.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from transformers import AutoTokenizer

from benchmarks.common import ROOT, Row, cpu_seconds, peak_memory, reset_peak_memory, write_section
from zoray._core.data.load import load_task
from zoray._core.schema import RunConfig

MODEL = str(ROOT / "tests" / "model")
TARGET = 1.25

WORDS = ("the", "name", "of", "a", "list", "is", "in", "this", "file", "and", "value", "number")
PLAIN = (
    "{% if tools %}{{ tools | tojson }}{% endif %}{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}"
    "{% if 'tool_calls' in m %}{{ m.tool_calls[0].function | tojson }}{% endif %}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
)
THOUGHT = "{% if loop.last and m.role == 'assistant' %}<think>{{ m.reasoning_content }}</think>{% endif %}"
REWRITING = PLAIN.replace("{{ m.content }}", THOUGHT + "{{ m.content }}")
KINDS = {
    "plain": PLAIN,
    "with a tool call": PLAIN,
    "with reasoning": REWRITING,
    "plain, and the template rewrites earlier turns": REWRITING,
}


class Cost(NamedTuple):
    """CPU seconds, the growth of the peak memory in MiB, and the examples that were made."""

    seconds: float
    memory: float
    examples: int


def make_row(kind: str, rng: random.Random) -> dict[str, Any]:
    """Return a chat of one to three exchanges."""

    def text() -> str:
        return " ".join(rng.choices(WORDS, k=6))

    messages: list[dict[str, Any]] = []
    for _ in range(rng.randint(1, 3)):
        reasoning = {"reasoning_content": text()} if kind == "with reasoning" else {}
        messages += [{"role": "user", "content": text()}, {"role": "assistant", "content": text(), **reasoning}]
    if kind != "with a tool call":
        return {"messages": messages}
    call = {"role": "assistant", "tool_calls": [{"name": "find", "arguments": {"text": text()}}]}
    messages[1:1] = [call, {"role": "tool", "content": text()}]
    return {"messages": messages, "tools": [{"name": "find"}]}


def prepare(kind: str, count: int, rules: int) -> Cost:
    """Write some chats to a file, and measure how they are prepared."""
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.add_tokens(["<|start|>", "<|end|>"], special_tokens=True)
    tokenizer.chat_template = KINDS[kind]
    rng = random.Random(0)
    with TemporaryDirectory() as folder:
        os.environ["ZORAY_CACHE"] = folder

        def config_of(rows: int) -> RunConfig:
            path = Path(folder, f"{rows}.jsonl")
            with path.open("w") as file:
                file.writelines(json.dumps(make_row(kind, rng)) + "\n" for _ in range(rows))
            task = {"kind": "causal_lm", "train": str(path), "text_column": "messages"}
            return RunConfig.model_validate({"model": MODEL, "max_steps": 1, "task": task, "data_rules": rules})

        load_task(config_of(1), tokenizer)  # for the late imports
        config = config_of(count)
        reset_peak_memory()
        before = peak_memory()
        tasks = []
        seconds = cpu_seconds(lambda: tasks.append(load_task(config, tokenizer)))
        return Cost(seconds, peak_memory() - before, tasks[0].train_size)


def measure(kind: str, count: int, rules: int) -> Cost:
    """Run `prepare` in a process of its own."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(prepare, kind, count, rules).result()


def ratio_row(kind: str, count: int, new: Cost) -> Row:
    """Compare a cost with that of the same chats under `data_rules: 2`."""
    old = measure(kind, count, 2)
    ratio = new.seconds / old.seconds
    value = f"{ratio:.2f}; {new.seconds:.1f} s / {old.seconds:.1f} s; {new.examples:,} / {old.examples:,} examples"
    return Row(f"{count:,} chats, {kind}: CPU time, `data_rules` 3 / 2", value, f"≤ {TARGET}", ratio <= TARGET)


def main() -> None:
    """Write the section `chats` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--chats", type=int, default=200_000, help="plain chats; a twentieth for the other kinds")
    count = parser.parse_args().chats
    few = count // 20
    large = measure("plain", count, 3)
    small = measure("plain", few, 3)
    growth = (large.seconds / count) / (small.seconds / few)
    sizes = f"{count:,} / {few:,} chats"
    memory = f"{large.memory:.0f} MiB / {small.memory:.0f} MiB"
    rows = [
        ratio_row("plain", count, large),
        Row(f"CPU time for each chat, {sizes}", f"{growth:.2f}", f"≤ {TARGET}", growth <= TARGET),
        Row(f"growth of the peak memory, {sizes}", memory, "≤ 32 MiB more", large.memory <= small.memory + 32),
        *(ratio_row(kind, few, measure(kind, few, 3)) for kind in KINDS if kind != "plain"),
    ]
    write_section("chats", "Preparing chats", "python -m benchmarks.chats", rows)


if __name__ == "__main__":
    main()
