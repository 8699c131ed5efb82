"""With `memory.max_tokens`, two shards split rows of unlike lengths as a resident replica does, and stay in step."""

import json

import pytest
import torch

from tests.support.programs.split_passes import outcome
from tests.support.run_builder import write_config
from tests.support.sharded import run_on_shards
from tests.support.tiny_models import make_model
from zoray.run_file.load import load

pytestmark = pytest.mark.timeout(1200)

LIMIT = 32
WORDS = [2, 1, 28, 2, 3, 1, 2, 2, 1, 9, 2, 1, 3, 2, 26, 1, 2, 2, 1, 3, 12, 2, 1, 2, 3, 1, 2, 1, 2, 2, 1, 3]
"""Lengths of the rows. Some passes and eval batches fit, and the others split into different numbers of parts."""

TEXT = {"prompt": "the"}
LABELS = {"prompt": "{text}", "label_words": {"bad": "a", "good": "the"}, "examples": 0}
REWARD = {"prompt": "{text}", "chat": False, "max_new_tokens": 3, "samples": 2, "temperature": 1.0}
REWARD |= {"reward": "tests.support.reward_functions:variety"}
PAIRS = {"prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}
SPSA = {"trainable": "lora", "directions": 8, "directions_per_pass": 2, "per_direction_batch_size": 3, "task": TEXT}
CALIBRATED = {"method": None, "trainable": {"calibrated": {"examples": 8}}}
ADAMW = {"optimizer": "adamw", "trainable": "lora", "batch_size": 16, "per_pass_batch_size": 4, "task": TEXT}

USUAL = {"spsa": SPSA, "adamw": ADAMW}
FURTHER = {
    "cramped": SPSA,
    "calibrated": SPSA | CALIBRATED | {"kind": "classification", "task": LABELS},
    "one-sided": SPSA | {"method": "fzoo", "per_direction_batch_size": 8},
    "forward-for-each-point": SPSA | {"trainable": "full", "model": "gpt2", "per_direction_batch_size": 2},
    "head": {"method": None, "trainable": "head", "kind": "classification", "task": LABELS},
    "no-checkpointing": ADAMW | {"gradient_checkpointing": False},
    "delay": ADAMW | {"delay": 1},
    "dpo": ADAMW | {"kind": "multiple_choice", "loss": "dpo", "task": PAIRS},
    "hybrid": {**ADAMW, "optimizer": "muon", "backprop_blocks": 1, "lower_blocks": "spsa", "trainable": "full"},
    "evolution": SPSA | CALIBRATED | {"kind": "reward", "task": REWARD, "directions": 4},
    "policy-gradient": ADAMW | {"kind": "reward", "task": REWARD, "batch_size": 8, "beta": 0.1},
}
NEED_ZERO3 = ("cramped", "forward-for-each-point", "hybrid")


def write(folder, name, store, model="llama", **keys):
    folder.mkdir()
    rows = [
        {"text": " ".join(["cat", "dog", "the"][(number + word) % 3] for word in range(words))}
        for number, words in enumerate(WORDS)
    ]
    for number, row in enumerate(rows):
        if name == "dpo":
            row |= {"prompt": row.pop("text"), "chosen": " a cat", "rejected": " the dog"}
        else:
            row["label"] = ("bad", "good")[number % 2]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = keys.pop("task") | {
        "train": "rows.jsonl",
        "eval": "rows.jsonl",
        "score_trained_rows": True,
        "max_length": 32,
    }
    base = make_model(model, folder, num_hidden_layers=4)
    memory = {"kind": store, "shards": 2, "max_tokens": LIMIT}
    usual = {"max_steps": 2, "threads_per_replica": 1, "run_name": name}
    return write_config(folder, base=str(base), task=task, memory=memory, **usual | keys)


def resident(file, *overrides):
    threads = torch.get_num_threads()
    result = outcome(load(file, ["memory.kind=resident", "memory.shards=1", *overrides]), file.parent)
    torch.set_num_threads(threads)
    return result


@pytest.mark.release
@pytest.mark.parametrize("store", ["zero3", "pipeline"])
@pytest.mark.parametrize("cases", [pytest.param(USUAL, id="usual"), pytest.param(FURTHER, marks=pytest.mark.release)])
def test_shards_write_the_commits_of_a_resident_replica_with_the_same_limit(tmp_path, store, cases):
    names = [name for name in cases if store == "zero3" or name not in NEED_ZERO3]
    files = [write(tmp_path / name, name, store, **cases[name]) for name in names]
    for name, file, shards in zip(names, files, run_on_shards("split_passes", files), strict=True):
        expected = resident(file)
        assert len(set(expected["digests"])) == 2, name
        for shard in shards:
            for field in ("commits", "digests", "held_out"):
                assert shard[field] == expected[field], (name, field)
            assert shard["most_tokens"] <= max(LIMIT, expected["most_tokens"]), name
        counted = shards[0]["statistics"] | (shards[1]["statistics"] if store == "zero3" else {})
        assert counted == expected["statistics"], name
        if name in USUAL:
            whole = resident(file, "memory.max_tokens=null")
            assert expected["most_tokens"] <= LIMIT < whole["most_tokens"]
            assert expected["held_out"] == pytest.approx(whole["held_out"], rel=1e-3)
            if store == "zero3":  # one shard has had fewer parts than the other, and has kept up
                assert sum(shard["forwards"] for shard in shards) > expected["forwards"]
