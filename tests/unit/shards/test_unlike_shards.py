"""Shards with different kernels, rounding and free memory call the same collectives, and keep the same weights."""

import json
import platform

import pytest

from tests.support.paths import ROOT
from tests.support.run_builder import write_config
from tests.support.sharded import run_on_shards
from tests.support.tiny_models import SENTENCES
from zoray.privacy.key import make_key

pytestmark = pytest.mark.timeout(600)

OTHER_KERNELS = {"ATEN_CPU_CAPABILITY": "default", "ONEDNN_MAX_CPU_ISA": "SSE41", "MKL_ENABLE_INSTRUCTIONS": "SSE4_2"}

CALIBRATED = {"trainable": {"calibrated": {"examples": 8}}}
SPSA = {"method": None, "directions": 8, "directions_per_pass": 2, "dtype": "bfloat16", **CALIBRATED}
ADAMW = {"optimizer": "adamw"}
PROMPTS = {"prompt": "{text}", "max_length": 64, "max_new_tokens": 4, "samples": 2}
REWARD = {**PROMPTS, "chat": False, "reward": "tests.support.reward_functions:variety", "stop": ["e"]}
LABELS = {"prompt": "the cat sat on the mat " * 4 + "{text}", "label_words": {"bad": "a", "good": "the"}}
SAMPLING = {"kind": "reward", "base": str(ROOT / "tests" / "model")}  # its tokenizer has stop strings
PRIVACY = {"epsilon": 8, "key": "../key"}
GAME = {**PROMPTS, "chat": False, "environment": "tests.support.episode_functions:Game", "max_turns": 9}
GAME |= {"prompt": "{prompt}", "train": "../prompts.jsonl", "eval": None}

RUNS = {
    "spsa": SPSA,
    "policy-gradient": {**ADAMW, **CALIBRATED, **SAMPLING, "task": REWARD},
    "probe": {"method": None, "trainable": "head", "kind": "classification", "task": {**LABELS, "max_length": 64}},
    "private": {**ADAMW, "trainable": "lora", "privacy": PRIVACY, "task": {"prompt": "the", "eval": None}},
}
MORE_RUNS = {
    "kernels-only": SPSA,
    "adamw": {**ADAMW, "dtype": "bfloat16"},
    "episodes": {**ADAMW, **CALIBRATED, **SAMPLING, "task": GAME},
    "one-sided": {"method": "fzoo", "directions": 8, "directions_per_pass": 2},
    "spsa-with-a-reward": {**CALIBRATED, "method": None, **SAMPLING, "task": {**REWARD, "samples": 1}},
}


@pytest.mark.release
@pytest.mark.parametrize(
    "runs",
    [
        pytest.param(RUNS, marks=pytest.mark.slow, id="usual"),
        pytest.param(MORE_RUNS, marks=pytest.mark.release, id="more"),
    ],
)
def test_unlike_shards_stay_in_step(runs, tiny_model, tmp_path):
    (tmp_path / "prompts.jsonl").write_text("\n".join(json.dumps({"prompt": text}) for text in SENTENCES * 2))
    make_key(str(tmp_path / "key"))
    model = tiny_model("llama", tmp_path, max_position_embeddings=128)
    common = {"base": str(model), "max_steps": 1, "threads_per_replica": 1, "memory": {"kind": "zero3", "shards": 2}}
    paths = [write_config(tmp_path / name, run_name=name, **(common | keys)) for name, keys in runs.items()]
    for name, (one, other) in zip(runs, run_on_shards("unlike_shards", paths, of_second=OTHER_KERNELS), strict=True):
        assert one.pop("kernels") != other.pop("kernels") or platform.machine() != "x86_64"
        assert one["digests"] == other["digests"] and len(set(one["digests"])) == 2, name
        assert one["findings"] == other["findings"], name
