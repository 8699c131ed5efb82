"""Tasks with a reward, a judge or a teacher."""

from __future__ import annotations

import json
from contextlib import nullcontext

from tests.support.paths import MODEL
from zoray.generation.completion import Completion

FUNCTIONS = "tests.support.reward_functions"
TASK = {"kind": "reward", "reward": f"{FUNCTIONS}:variety", "max_new_tokens": 6, "max_length": 32}
ROWS = [{"prompt": f"Return the {word} of the"} for word in ("name", "list", "file", "length", "value", "type", "text")]

JUDGES = "tests.support.judges"


def rewards_of(task, texts, batch, size):
    """Return the rewards of a text for each row of a batch."""
    turns = {row: Completion(text, [1], [0.0], False) for row, text in enumerate(texts)}
    return task.objective.scoring.of_groups(task.objective.player.play(batch, nullcontext(lambda _: [turns])), size)


def run_file(folder, *lines):
    (folder / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    path = folder / "run.yaml"
    path.write_text("\n".join([f"model: {MODEL}", "task: {prompts: prompts.jsonl, max_length: 128}", *lines]))
    return path
