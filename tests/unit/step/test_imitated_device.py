"""Passes and updates on a device other than the CPU never mix the two, and compute what the CPU computes."""

import json
import subprocess

import pytest
import torch
import transformers

from tests.support.commands import PYTHON
from tests.support.paths import ROOT
from tests.support.programs.imitated_device import NAME, train
from tests.support.tiny_models import SENTENCES
from zoray.model.weights.digests import base_digest
from zoray.privacy.key import make_key
from zoray.run_file.load import load
from zoray.step.loading.load import load_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # each operation goes through Python

ROWS = [
    {"text": text, "label": number % 2, "prompt": text[:12], "chosen": text[12:], "rejected": " no", "answer": "the a"}
    for number, text in enumerate(SENTENCES * 6)
]
TEXT = {"kind": "causal_lm", "prompt": "{prompt}", "text_column": "chosen"}
LABELS = {"kind": "classification", "labels": ["0", "1"]}
REWARD = {"kind": "reward", "prompt": "{prompt}", "chat": False, "max_new_tokens": 4, "samples": 4}
REWARD["reward"] = "tests.unit.step.test_imitated_device:length"
PRIVATE = {"privacy": {"epsilon": 8, "key": "key", "public_eval": True}}
LORA = {"trainable": "lora"}
RUNS = {
    "adamw": {"task": TEXT},
    "adamw with checkpointing in bfloat16": {"task": TEXT, "gradient_checkpointing": True, "dtype": "bfloat16"},
    "adamw with a delay": {"task": TEXT, "delay": 1, "max_steps": 3, "batch_size": 2},
    "dpo": {"task": {}, "loss": "dpo"},
    "policy gradient": {"task": REWARD, "beta": 0.1},
    "private": {"task": TEXT, **PRIVATE, **LORA},
    "private probe": {"task": LABELS, **PRIVATE},
}
SHARED = {**TEXT, "prompt": " ".join(SENTENCES[:3]) + "{prompt}", "max_length": 256}
RUNS["adamw on a shared prefix"] = {"task": SHARED, "per_pass_batch_size": 4}
LONG_PAIRS = {"task": {"max_length": 128}, "loss": "dpo", "max_steps": 1, "batch_size": 2}
RUNS["dpo on long rows"] = LONG_PAIRS
TOKENS = {"task": {**REWARD, "max_new_tokens": 24, "stop": ["."]}, "run_name": "tokens"}
QWEN = {"model": "qwen", "dtype": "bfloat16"}
RUNS["dpo on large activations"] = {"task": {}, "loss": "dpo", "max_steps": 1, **QWEN}
TURNS = {"task": REWARD, "run_name": "turns", **QWEN}
LOADING = {"task": LABELS, "run_name": "loading", **QWEN, **LORA}


def length(completions, **_):
    return [len(text) for text in completions]


@torch.no_grad()
def write_qwen(folder):
    """Save a tiny Qwen2 in which a channel of the keys is 175 and one of the queries 69, as in Qwen2.5."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(ROOT / "tests" / "model")
    settings = transformers.Qwen2Config(
        vocab_size=len(tokenizer),
        eos_token_id=tokenizer.eos_token_id,
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=1,
        initializer_range=0.1,
        rope_parameters={"rope_type": "default", "rope_theta": 1e6},
    )
    torch.manual_seed(0)
    model = transformers.Qwen2ForCausalLM(settings)
    attention = model.model.layers[0].self_attn
    slowest = 15  # of a head's 32 channels: RoPE hardly turns it
    for layer, size in ((attention.k_proj, 175), (attention.q_proj, 69)):
        layer.weight[slowest::32] = 0
        layer.bias[slowest::32] = size
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def write(folder, keys):
    """Return the path of a run file. All private runs have a key of their own, with the same secret."""
    folder.mkdir()
    columns = ["prompt", "chosen", "rejected"] if keys.get("loss") == "dpo" else list(ROWS[0])
    for name, rows in (("train", ROWS), ("eval", [{**row, "prompt": "so", "text": "so"} for row in ROWS[:4]])):
        if keys is LONG_PAIRS:
            rows = [{**row, "rejected": " no" * 40} for row in rows[:4]]
        lines = [json.dumps({column: row[column] for column in columns}) for row in rows]
        (folder / f"{name}.jsonl").write_text("\n".join(lines))
    if keys.get("model") == "qwen":
        write_qwen(folder / "qwen")
    if "privacy" in keys:
        make_key(str(folder / "key"))
        key = folder / "key" / "key.json"
        key.write_text(json.dumps(json.loads(key.read_text()) | {"key": "07" * 32}))
    task = {"train": "train.jsonl", "eval": "eval.jsonl", "max_length": 32, **keys["task"]}
    common = {"model": str(ROOT / "tests" / "model"), "optimizer": "adamw", "max_steps": 2, "batch_size": 4}
    (folder / "run.yaml").write_text(json.dumps({**common, "slope_bits": 8, **keys, "task": task}))
    return folder / "run.yaml"


@pytest.fixture(scope="module")
def on_device(tmp_path_factory):
    """The operations that the device refused in its own trial, and what each run gave there."""
    folder = tmp_path_factory.mktemp("device")
    runs = RUNS | {"tokens": TOKENS, "turns": TURNS, "loading": LOADING}
    files = {name: write(folder / name, keys) for name, keys in runs.items()}
    command = [*PYTHON, "-m", "tests.support.programs.imitated_device", *files.values()]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[0], {name: torch.load(path.with_suffix(".pt")) for name, path in files.items()}


@pytest.mark.release
def test_a_model_reaches_the_device_tensor_by_tensor_with_the_bits_of_the_cpu(on_device, tmp_path):
    on_cpu = load_model(load(write(tmp_path / "run", LOADING)), num_labels=2)
    result = on_device[1]["loading"]
    assert result["loading"] == {"on host": 0, "devices": {NAME}, "digest": base_digest(on_cpu) % 2**64}
    assert not result["faults"]


@pytest.mark.release
def test_the_device_refuses_what_cuda_refuses(on_device):
    assert on_device[0] == str(["add", "backward", "generator", "index the CPU", "write a number"])


def test_the_host_waits_once_for_a_token_and_sends_a_few_numbers_for_each_row(on_device):
    sampled = on_device[1]["tokens"]
    assert not sampled["faults"], sampled["faults"][0]
    tokens = sampled["tokens"]
    assert len(tokens) > 16 and tokens[-1]["rows"] < tokens[0]["rows"]
    assert {token["waits"] for token in tokens} == {1}
    assert max(token["uploaded"] for token in tokens) < 8 * 1000  # for each row: its token, and its heads' pages


def test_large_attention_scores_do_not_change_what_is_sampled(on_device):
    sampled = on_device[1]["turns"]
    assert not sampled["faults"], sampled["faults"][0]
    assert max(sampled["turns"]) < 0.03
    assert on_device[1]["dpo on large activations"]["packed"]


@pytest.mark.every(12)
@pytest.mark.parametrize("name", RUNS)
def test_a_run_on_the_device_is_that_on_the_cpu(name, on_device, tmp_path):
    there = on_device[1][name]
    assert not there["faults"], there["faults"][0]
    here = train(load(write(tmp_path / "cpu", RUNS[name])))
    assert there["devices"] == {NAME} and there["packed"] == here["packed"]
    tolerance = 0.03 if "dtype" in RUNS[name] else 1e-3
    assert there["losses"] == pytest.approx(here["losses"], abs=tolerance)
    assert there["held_out"] == pytest.approx(here["held_out"], rel=tolerance)
    assert here["change"].norm() > 0
    assert torch.cosine_similarity(there["change"], here["change"], 0) > 1 - 10 * tolerance
