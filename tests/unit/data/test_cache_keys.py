"""A warm cache gives what an empty one gives, whatever has changed since it was filled."""

import json
import os
import sys
import tempfile
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Literal, get_args, get_origin

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pydantic import BaseModel, ValidationError

from tests.support.configs import inheriting
from tests.support.paths import ROOT
from zoray.data import dependencies
from zoray.data.load import open_task
from zoray.data.parts import contents
from zoray.errors import ZorayError
from zoray.model.weights.source import load_tokenizer
from zoray.schema import RunConfig
from zoray.schema.replica_keys import SourceKeys
from zoray.schema.traits import Trait

MODEL = str(ROOT / "tests" / "model")
TEMPLATE = "{% for m in messages %}{{ mark }}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
TEMPLATE += "{% if add_generation_prompt %}{{ mark }}assistant:{% endif %}"
CHOICES = {"kind": "multiple_choice", "prompt": "{text}", "choices": ["a", "b"], "answer": "label"}
CLASSES = {"kind": "classification"}
PRIVACY = {"epsilon": 3.0, "delta": 1e-5, "key": "key", "public_eval": True}
ADAMW = {"optimizer": "adamw", "learning_rate": 0.01}

RUNS = {
    "documents": {"task": {"kind": "causal_lm", "max_length": 8}, "trainable": {"subspace": {}}},
    "chats": {
        "task": {"kind": "causal_lm", "prompt": "{b}", "text_column": "a", "chat": True},
        "optimizer": "muon",
        "backprop_blocks": 1,
    },
    "generation": {"task": {"kind": "generation", "prompt": "{text}", "answer": "a"}, "trainable": {"calibrated": {}}},
    "classes": {"task": CLASSES, "trainable": "head", "directions": 2, "quantization": {"bits": 4}},
    "words": {"task": {**CLASSES, "prompt": "{text}", "label_words": {"0": "no", "1": "yes"}}, "from_run": "a"},
    "choices": {"task": CHOICES, "grow": "replicas", "gpus_per_replica": 1, "from_adapter": "a", **ADAMW},
    "private": {"task": {**CLASSES, "labels": ["0", "1"]}, "privacy": PRIVACY, **ADAMW},
    "reward": {"task": {"kind": "reward", "prompt": "{b}", "reward": "cache_code:score"}, "teacher": MODEL, **ADAMW},
    "own": {"task": {"kind": "cache_code:Own"}, "memory": {"kind": "zero3", "shards": 2}},
    "episodes": {
        "task": {"kind": "reward", "prompt": "{a}", "reward": "cache_code:score", "environment": "cache_code:Room"},
        "eval_steps": 5,
        **ADAMW,
    },
    "site": {
        "task": {"kind": "causal_lm", "prompt": "{a}"},
        "privacy": PRIVACY,
        **ADAMW,
        "sites": {"a": {"train": "train.jsonl"}, "b": {"train": "eval.jsonl"}},
        "site": "a",
        "memory": {"kind": "streamed"},
    },
}

VALUES = {
    "model": [f"{MODEL}/."],
    "teacher": [MODEL],
    "inherited": [inheriting(trait)["inherited"] for trait in (Trait.SPACED_ANSWERS, Trait.SEPARATE_CHOICES)],
    "trainable": ["head", "full"],
    "objective": ["accuracy"],
    "task.accept": [["empty_completions", "packed_chats"]],
    "optimizer": ["adamw", "muon"],
    "loss": ["dpo"],
    "find_rate": [False, True],
    "method": ["curvature", "evolution"],
    "privacy": [PRIVACY],
    "gradient_checkpointing": [False],
    "sites": [{"a": {"train": "eval.jsonl", "weight": 2.0}}],
    "quantization": [{"bits": 8}],
    "memory.nvme_path": ["/disk"],
    "task.response_template": [{"fields": {"content": {}}}],
    "task.engine_args": [["--enforce-eager"]],
    "max_batch_size": [64],
    "stall_timeout": [60],
    "accelerator_type": ["A100"],
    "task.kind": ["causal_lm"],
    "task.train": ["eval.jsonl"],
    "task.eval": ["train.jsonl"],
    "task.prompt": ["{b}:"],
    "task.choices": [["b", "a"]],
    "task.choice_text": ["{choice}!"],
    "task.max_length": [4, 300],
    "task.labels": [["1", "0"]],
    "task.label_words": [{"0": "yes", "1": "no"}],
    "task.other_forms": [[{"text_column": "b"}]],
    "task.template": ["sst2"],
    "task.chat_template": [f"!{TEMPLATE}"],
    "task.chat_template_kwargs": [{"mark": "!"}],
    "task.reward": ["cache_code:score_by_a"],
    "task.tools": [["cache_code:look"]],
    "task.environment": ["cache_code:Room"],
    "task.judge": ["cache_code:judge"],
    "task.metrics": [["cache_code:score_by_a"]],
}
"""Other values of the keys for which `changes` would find no telling one."""

CODE = '''
from cache_words import END
from zoray import Encoder, TaskSection

def score(completions): return [0.0] * len(completions)
def score_by_a(completions, a): return [0.0] * len(completions)
def judge(prompts, completions): return [0] * len(prompts)
def look() -> str:
    """Look around."""
class Room:
    def reset(self, b): return b

class Own(TaskSection):
    encoder = "cache_code:OwnEncoder"
    columns = property(lambda self: {"text": "text"})

class OwnEncoder(Encoder):
    def __init__(self, config, tokenizer):
        super().__init__(config, tokenizer)
        self.config = config
        self.replicas = config.replicas

    def encode(self, rows):
        return self.encode_pairs([(f"{self.config.seed} {self.replicas}", c["text"] + END, at) for c, at in rows])
'''


@cache
def tokenizer_with(**options):
    tokenizer = load_tokenizer(SourceKeys(MODEL, None, False))
    vars(tokenizer).update(chat_template=TEMPLATE, **options)
    return tokenizer


def forget_code():
    for name in ("cache_code", "cache_words"):
        sys.modules.pop(name, None)


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name in ("train", "eval"):
        rows = [
            {"text": f"<|endoftext|> {name} {n} it is so", "a": "up", "b": name + "xy"[n % 2], "label": n % 2}
            for n in range(12)
        ]
        Path(f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    Path("cache_code.py").write_text(CODE)
    Path("cache_words.py").write_text("END = '.'")
    yield
    forget_code()


def config_of(run, key=None, value=None):
    keys = deepcopy({"model": MODEL, "max_steps": 10, **run})
    paths = {} if "sites" in run else {"train": "train.jsonl", "eval": "eval.jsonl"}
    keys["task"] = {**paths, "functions_dir": os.getcwd(), **keys["task"]}
    if key:
        *parents, name = key.split(".")
        section = keys
        for parent in parents:
            section = section.setdefault(parent, {})
        section[name] = value
    return RunConfig.model_validate(keys)


def outcome(config, cache="warm", **options):
    """Return all that a task takes from the caches, or its error. Without `cache`, they are empty."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZORAY_CACHE", os.path.abspath(cache or tempfile.mkdtemp(dir=".")))
        try:
            task = open_task(config, tokenizer_with(**options), for_training=False)
        except ZorayError as error:
            return str(error)
    return task.digest, task.eval_digest, task.warnings, task.prompting, task.id2label


def keys_of(section, prefix=""):
    """Yield the name, the type and the value of each key, also in nested sections."""
    for name, field in type(section).model_fields.items():
        value = getattr(section, name)
        yield prefix + name, field.annotation, value
        if isinstance(value, BaseModel):
            yield from keys_of(value, f"{prefix}{name}.")


def literals(annotation):
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    return [value for inner in get_args(annotation) for value in literals(inner)]


def changes(run):
    """Yield each key with valid configurations in which it has another value: all named values, or the first found."""
    for key, annotation, old in keys_of(config_of(run)):
        named = VALUES.get(key) or literals(annotation)
        for value in named or [True, False, 1, 2, 0.5, 1e-6, "b", ["b"], [2.0]]:
            try:
                config = config_of(run, key, value)
            except (ValidationError, ZorayError):
                continue
            if value != old:
                yield key, config
                if not named:
                    break


def stale_keys(run, only=None):
    assert not isinstance(first := outcome(config_of(run)), str), first
    tried = [(key, config) for key, config in changes(run) if only in (None, key)]
    return [key for key, config in tried if outcome(config) != outcome(config, cache=None)]


@pytest.mark.every(12)
@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_no_key_of_the_schema_finds_stale_examples(name):
    assert stale_keys(RUNS[name]) == []


@pytest.mark.slow
def test_each_key_is_changed_in_some_run():
    keys = {
        key for run in RUNS.values() for key, _, value in keys_of(config_of(run)) if not isinstance(value, BaseModel)
    }
    unchanged = keys - {"format"} - {key for run in RUNS.values() for key, _ in changes(run)}
    assert not unchanged, f"add to VALUES or RUNS: {sorted(unchanged)}"


@pytest.mark.slow
def test_a_forgotten_dependency_would_be_noticed(monkeypatch):
    monkeypatch.setattr(dependencies, "of_encoder", lambda _: {})
    assert stale_keys(RUNS["choices"], only="loss") == ["loss"]


@pytest.mark.parametrize("name", ["chats", "choices", "words"])
def test_keys_that_leave_the_tokens_alone_share_them(name):
    for key, value in [("seed", 5), ("learning_rate", 0.5), ("replicas", 7), ("model", f"{MODEL}/.")]:
        outcome(config_of(RUNS[name], key, value))
    assert len(list(Path("warm").rglob("index.json"))) == 2


def test_the_loss_counts_for_each_form():
    pairs = {**CHOICES, "choices": ["chosen", "rejected"], "answer": "chosen"}
    run = {"task": {**pairs, "other_forms": [{"choices": ["a", "b"], "answer": "label"}]}, **ADAMW}
    dpo = config_of(run, "loss", "dpo")
    assert outcome(config_of(run)) != outcome(dpo) == outcome(dpo, cache=None)


@pytest.mark.parametrize(
    "option",
    [
        {"truncation_side": "left"},
        {"split_special_tokens": True},
        {"model_input_names": ("input_ids", "token_type_ids")},
    ],
)
def test_options_of_the_tokenizer_count(option):
    config = config_of({"task": {**CLASSES, "text_pair_column": "a", "max_length": 6}})
    assert outcome(config) != outcome(config, **option) == outcome(config, cache=None, **option)


@pytest.mark.parametrize("is_large", [False, True])
def test_an_edit_that_keeps_size_and_mtime_is_noticed(monkeypatch, is_large):
    if is_large:
        monkeypatch.setattr(contents, "_HASHED_BYTES", 0)
    else:
        monkeypatch.setattr(contents, "_stamp", lambda _: "fixed, as in a read-only image")
    config = config_of({"task": {**CLASSES, "label_column": "b", "eval": None}})
    before = outcome(config)
    path = Path("train.jsonl")
    status = path.stat()
    while path.stat().st_ctime_ns == status.st_ctime_ns:  # the clock of files is coarse
        path.write_text(path.read_text().replace('x"', 'z"'))
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert before != outcome(config) == outcome(config, cache=None)


def test_held_out_labels_follow_the_names_in_the_training_data():
    config = config_of({"task": {**CLASSES, "train": "train.parquet", "labels": ["no", "yes"]}})
    for names in (["no", "yes"], ["yes", "no"]):
        features = {"info": {"features": {"label": {"_type": "ClassLabel", "names": names}}}}
        table = pa.table({"text": ["a", "b"], "label": [0, 1]}, metadata={"huggingface": json.dumps(features)})
        pq.write_table(table, "train.parquet")
        assert outcome(config) == outcome(config, cache=None)


def test_an_edit_of_what_a_task_imports_is_noticed():
    before = outcome(config_of(RUNS["own"]))
    Path("cache_words.py").write_text("END = ' and more'")
    forget_code()
    config = config_of(RUNS["own"])
    assert before != outcome(config) == outcome(config, cache=None)
