"""The shards of a pipeline, as real processes, write the ledger of a resident replica."""

import json
import re
from itertools import product

import pytest
import torch
import transformers

from tests.support.families import FAMILIES, make_family
from tests.support.four_bits import model_keys
from tests.support.programs.pipelines import outcome
from tests.support.run_builder import write_config
from tests.support.sharded import run_on_shards
from tests.support.tiny_models import make_model
from zoray.errors import ConfigError
from zoray.run_file.load import load

pytestmark = pytest.mark.timeout(1200)

LABELS = {"prompt": "the film is a film: {text}", "label_words": {"bad": "a", "good": "the"}}
WORDS = {"method": None, "kind": "classification", "task": {**LABELS, "max_length": 64, "examples": 0}}
CALIBRATED = {"method": None, "trainable": {"calibrated": {"examples": 8}}, "directions_per_pass": 2}
ADAMW = {"optimizer": "adamw", "trainable": "lora"}
REWARD = {"prompt": "{text}", "chat": False, "max_length": 64, "max_new_tokens": 3, "samples": 2, "temperature": 1.0}
REWARDS = {"kind": "reward", "task": {**REWARD, "reward": "tests.support.reward_functions:variety"}}
METHODS = {
    "calibrated": WORDS | CALIBRATED,
    "head": WORDS | {"trainable": "head"},
    "adamw": ADAMW,
    "evolution": REWARDS | CALIBRATED,
    "policy gradient": REWARDS | ADAMW,
}
FIVE_PASSES = ADAMW | {"batch_size": 5, "per_pass_batch_size": 1}
OVERLAPPING = {
    "five passes": FIVE_PASSES,
    "short of memory": FIVE_PASSES | {"run_name": "short"},
    "split passes": ADAMW | {"batch_size": 4, "per_pass_batch_size": 2, "memory": {"max_tokens": 8}},
}
FURTHER = {
    "classifier": CALIBRATED | {"kind": "classification", "family": "roberta"},
    "probe of a classifier": {"kind": "classification", "trainable": "head", "method": None},
    "new head": ADAMW | {"kind": "classification"},
    "mezo": {"trainable": "lora"},
    "one-sided": {"trainable": "lora", "method": "fzoo", "directions_per_pass": 2},
    "delay": ADAMW | {"delay": 1, "max_steps": 3},
    "top blocks": ADAMW | {"backprop_blocks": 1},
    "no checkpointing": ADAMW | {"gradient_checkpointing": False},
    "embeddings": ADAMW | {"trainable": {"lora": {"target_modules": ["embed_tokens", "q_proj", "lm_head"]}}},
    "merged": REWARDS | ADAMW | {"task": REWARDS["task"] | {"max_new_tokens": 24}, "beta": 0.1},
    "first layers": WORDS | CALIBRATED | {"layers": 3},
}
COMPARED = ("commits", "digests", "held_out", "identity", "file")


def write(folder, shards=2, family="llama", **keys):
    if "base" not in keys:
        keys["base"] = str(make_model(family, folder, num_hidden_layers=3 * shards))
    usual = {"max_steps": 2, "threads_per_replica": 1, "max_eval_samples": 8}
    memory = {"kind": "pipeline", "shards": shards, **keys.pop("memory", {})}
    return write_config(folder, memory=memory, **usual | keys)


def run(folder, cases, shards=2, **options):
    """Return the run file of each case, and the outcome of each of its shards."""
    files = [write(folder / str(number), shards, **keys) for number, keys in enumerate(cases.values())]
    return dict(zip(cases, zip(files, run_on_shards("pipelines", files, shards, **options), strict=True), strict=True))


def differences(file, shards):
    threads = torch.get_num_threads()
    resident = outcome(load(file, ["memory.kind=resident", "memory.shards=1"]), file.parent)
    torch.set_num_threads(threads)
    if errors := [result["error"] for result in (*shards, resident) if "error" in result]:
        return errors
    assert len(set(resident["digests"])) == 2, "training must change the weights"
    return [name for name in COMPARED for shard in shards if shard[name] != resident[name]]


def check_all(results):
    assert not {name: wrong for name, result in results.items() if (wrong := differences(*result))}


def in_many_files(folder):
    base = make_model("llama", folder, num_hidden_layers=4)
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    (base / "model.safetensors").unlink()
    model.save_pretrained(base, max_shard_size=8000)
    return str(base)


@pytest.fixture(scope="module")
def usual(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pipelines")
    cases = (
        METHODS
        | OVERLAPPING
        | {
            "bfloat16": METHODS["calibrated"] | {"dtype": "bfloat16"},
            "files": ADAMW | {"base": in_many_files(folder), "quantization": {"bits": 4}},
            "refuses": {"trainable": "lora", "run_name": "refuses"},
            **{quirk: METHODS["evolution"] | {"run_name": quirk} for quirk in ("keeps", "reads", "skips")},
        }
    )
    return run(folder, cases)


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("case", [*METHODS, "bfloat16", "files"])
def test_two_shards_write_a_resident_replicas_commits(case, usual):
    assert differences(*usual[case]) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "of_lower", "is_swept"),
    [("five passes", "FFBFBFBFBB", True), ("short of memory", "FB" * 5, True), ("split passes", "FB" * 4, False)],
)
def test_backward_passes_follow_each_other_if_there_is_room(case, of_lower, is_swept, usual):
    head, lower = usual[case][1]
    assert head["order"].endswith("FB" * 4) and lower["order"].endswith(of_lower)
    assert ("PASS" in head["swept"]) == is_swept
    assert differences(*usual[case]) == []


@pytest.mark.release
def test_backward_passes_follow_each_other_through_four_shards(tmp_path):
    pairs = tmp_path / "pairs.jsonl"
    rows = [{"prompt": "the film", "chosen": " is good" * n, "rejected": " is bad"} for n in range(1, 13)]
    pairs.write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = {
        "kind": "multiple_choice",
        "train": str(pairs),
        "eval": str(pairs),
        "score_trained_rows": True,
        "max_length": 64,
    }
    cases = OVERLAPPING | {
        "tied": FIVE_PASSES | FURTHER["embeddings"] | {"dtype": "bfloat16", "gradient_checkpointing": False},
        "dpo": FIVE_PASSES | {"loss": "dpo", "kind": "multiple_choice", "task": task},
    }
    results = run(tmp_path, cases, shards=4)
    check_all(results)
    for case in ("five passes", "dpo"):
        orders = [shard["order"][-10:] for shard in results[case][1]]
        assert orders == ["FBFBFBFBFB", "FFBFBFBFBB", "FFFBFBFBBB", "FFFFBFBBBB"]


@pytest.mark.slow
def test_shards_stay_in_step_if_a_block_refuses_a_trial_of_the_self_check(usual):
    assert differences(*usual["refuses"]) == []
    assert "not three" in usual["refuses"][1][0]["findings"][1]


@pytest.mark.slow
def test_a_shard_holds_its_own_blocks_and_opens_only_their_files(usual):
    file, shards = usual["files"]
    with open(f"{load(file).model}/model.safetensors.index.json") as index:
        files = json.load(index)["weight_map"]
    blocks = [set(re.findall(r"layers\.\d+\.", " ".join(shard["held"]))) for shard in shards]
    assert blocks == [{"layers.2.", "layers.3."}, {"layers.0.", "layers.1."}]
    for shard, absent in zip(shards, reversed(blocks), strict=True):
        needed = {file for name, file in files.items() if not any(block in name for block in absent)}
        assert shard["files"] == needed < set(files.values())


@pytest.mark.slow
@pytest.mark.parametrize(("quirk", "sign"), [("keeps", "layers.0 keeps"), ("reads", "KV cache"), ("skips", "again")])
def test_blocks_that_share_more_than_hidden_states_are_refused(quirk, sign, usual):
    for shard in usual[quirk][1]:
        assert sign in shard["error"] and "zero3" in shard["error"]


@pytest.mark.release
@pytest.mark.parametrize("shards", [2, 3])
def test_each_method_in_both_dtypes(shards, tmp_path):
    cases = product(METHODS, ["float32", "bfloat16"])
    check_all(run(tmp_path, {(method, dtype): METHODS[method] | {"dtype": dtype} for method, dtype in cases}, shards))


def test_muon_is_refused_for_zero3(tmp_path):
    with pytest.raises(ConfigError, match="zero3"):
        load(write(tmp_path, estimator="backprop", optimizer="muon", trainable="lora"))


@pytest.mark.release
def test_further_kinds_of_runs(tmp_path):
    check_all(run(tmp_path, FURTHER))


@pytest.mark.release
def test_checkpoints_that_come_quantized(tmp_path):
    forms = [(form, "llama") for form in ("double", "int8", "groups", "fp8 partial", "awq", "actorder", "old names")]
    cases = {}
    for number, (form, family) in enumerate([*forms, ("gptq", "mixtral"), ("fp8", "mixtral")]):
        model = model_keys(form, tmp_path / f"model-{number}", family, num_hidden_layers=4, intermediate_size=320)
        cases[form, family] = model | ADAMW | {"dtype": "bfloat16"}
    check_all(run(tmp_path, cases))


@pytest.mark.release
@pytest.mark.parametrize("method", ["calibrated", "adamw", "evolution"])
def test_each_family_gives_a_resident_replicas_commits_or_is_refused(method, tmp_path):
    keys = METHODS[method] | (
        {} if method == "calibrated" else {"trainable": {"lora": {"target_modules": "all-linear"}}}
    )
    if method == "evolution":
        keys["method"] = method
    families = [family for family in FAMILIES if (family, method) != ("Mamba", "calibrated")]  # it has no such layers
    cases = {family: keys | {"base": make_family(family, tmp_path / family)} for family in families}
    for family in ("Qwen3.5", "Qwen3.5-MoE") if method == "calibrated" else ():  # their tokenizer drops the label words
        cases[family] = CALIBRATED | {"base": cases[family]["base"]}
    results = run(tmp_path, cases)
    for family in ("Gemma 3n", "Gemma 4"):  # they share a KV cache between layers
        assert all("zero3" in shard["error"] for shard in results.pop(family)[1])
    check_all(results)


@pytest.mark.release
def test_shards_on_unlike_cpus_stay_in_step(tmp_path):
    cases = {method: keys | {"dtype": "bfloat16"} for method, keys in METHODS.items()}
    for _, (one, other) in run(tmp_path, cases, of_second={"ATEN_CPU_CAPABILITY": "default"}).values():
        assert one["digests"] == other["digests"] and len(set(one["digests"])) == 2
