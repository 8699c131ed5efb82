"""A run whose passes are replays of CUDA graphs writes the ledger of the eager run, on the imitated GPU."""

import os
import subprocess

import pytest
import torch

from tests.support.commands import PYTHON
from tests.support.families import FAMILIES
from tests.support.local_run import LocalRun
from tests.support.paths import ROOT
from tests.support.replays import ADAMW, ALL_KERNELS, RUNS, SAMPLING, SPSA, about_graphs, has_the_eager_bits, write
from zoray.run_file.load import load

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # each operation goes through Python

INTERPRETED = {
    "adamw": ADAMW | {"batch_size": 2, "per_pass_batch_size": 2, "max_steps": 3},
    "calibrated": SPSA | {"directions": 2, "max_steps": 3},
    "a perturbed head": RUNS["all weights, with the head"] | {"max_steps": 3},
}

OWN_LOGITS = {"Command A", "Gemma 3n", "Granite 3"}
"""Families that change their logits after the LM head, and so run eagerly."""


def on_device(files, **environment):
    command = [*PYTHON, "-m", "tests.support.programs.imitated_graphs", *files]
    environment = {**os.environ, **environment}
    if "TRITON_INTERPRET" in environment:  # Triton reads it when it is imported
        environment.pop("ZORAY_FORK_SERVER", None)
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stderr
    return [torch.load(path.with_suffix(".pt"), weights_only=False) for path in files]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.release] * (place > 1)) for place, name in enumerate(RUNS)]
)
def test_a_replayed_run_writes_the_eager_ledger(name, tmp_path):
    path = write(tmp_path / "run", RUNS[name])
    (result,) = on_device([path])
    assert not result["faults"], result["faults"][0]
    replayed = result["replayed"]
    assert not about_graphs(result) and has_the_eager_bits(result)
    assert replayed["eval replays"] or name not in ("adamw", "calibrated")
    assert replayed["graphs"] > 1 and not result["eager"]["graphs"]
    assert sum(own["kernels"] < 100 for own in replayed["passes"]) > len(replayed["passes"]) / 4

    on_cpu = [commit.loss for commit in LocalRun(load(path)).steps()]
    assert [loss for _, loss in replayed["ledger"]][:2] == pytest.approx(on_cpu[:2], rel=0.02)


@pytest.mark.release
@pytest.mark.parametrize("family", [*FAMILIES, "gpt2", "opt", "bert"])
def test_each_family_has_the_eager_bits_with_graphs(family, tmp_path):
    keys = ADAMW | {"model": family, "max_steps": 3, "max_eval_samples": 4}
    keys["trainable"] = {"lora": {"target_modules": "all-linear"}}
    if family == "bert":
        keys["task"] = {"kind": "classification"}
    (result,) = on_device([write(tmp_path / "run", keys, longest=1)])
    assert not result["faults"], result["faults"][0]
    assert has_the_eager_bits(result)
    assert not about_graphs(result)
    assert (result["replayed"]["graphs"] > 1) == (family not in OWN_LOGITS)  # one is that of the message
    assert not [warning for warning in result["replayed"]["warnings"] if "GPU kernels" in warning]


@pytest.mark.parametrize("form", ["double", pytest.param("gptq", marks=pytest.mark.release)])
def test_quantized_weights_replay(form, tmp_path):
    keys = {"stored as": form, "max_steps": 3, "max_eval_samples": 4}
    files = [write(tmp_path / name, RUNS[name] | keys, longest=1) for name in ("adamw", "calibrated")]
    for result in on_device(files):
        assert not result["faults"], result["faults"][0]
        replayed = result["replayed"]
        assert replayed["is quantized"] and has_the_eager_bits(result) and replayed["passes"][-1]["kernels"] <= 30


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.release] * (name != "calibrated")) for name in RUNS]
)
def test_a_replayed_pass_has_few_launches_and_one_wait(name, tmp_path):
    """The delay adds some: the first pass of each step predicts the weights."""
    keys = RUNS[name] | {"delay": int(RUNS[name].get("trainable") != "full"), "max_steps": 4}
    (result,) = on_device([write(tmp_path / "run", keys, longest=2)])
    replayed = [own for own in result["replayed"]["passes"] if own["kernels"] < 100]
    assert len(replayed) > 3 and max(own["kernels"] for own in replayed) <= 30
    assert {own["waits"] for own in replayed} == {1}


def assert_tokens_are_replays(result):
    assert not result["faults"], result["faults"][0]
    assert not any(token["is replayed"] for token in result["eager"]["tokens"])
    tokens = result["replayed"]["tokens"]
    replayed = [token for token in tokens if token["is replayed"] and token["kernels"] < 100]  # others are captures
    assert len(replayed) > 0.6 * len(tokens)
    assert sum(token["kernels"] for token in replayed) <= 5 * len(replayed)
    assert sum(token["waits"] for token in replayed) <= len(replayed) / 4


@pytest.mark.every(2)
@pytest.mark.parametrize("name", SAMPLING)
def test_a_token_is_one_replay_and_changes_no_sample(name, tmp_path):
    (result,) = on_device([write(tmp_path / "run", SAMPLING[name], longest=3)])
    assert_tokens_are_replays(result)
    assert has_the_eager_bits(result) and not about_graphs(result)


@pytest.mark.release
def test_rows_that_join_get_the_same_completions_from_replays(tmp_path):
    (result,) = on_device([write(tmp_path / "run", ADAMW | {"run_name": "serving"})])
    assert_tokens_are_replays(result)
    assert result["replayed"]["completions"] == result["eager"]["completions"]


@pytest.mark.release
def test_a_token_whose_replay_is_wrong_runs_eagerly(tmp_path):
    keys = SAMPLING["policy gradient"] | {"run_name": "frozen-positions", "max_steps": 1}
    (result,) = on_device([write(tmp_path / "run", keys, longest=3)])
    assert has_the_eager_bits(result) and len(about_graphs(result)) == 1


@pytest.mark.every(2)
@pytest.mark.parametrize("fault", ["frozen-length", "moved-buffer"])
def test_a_planted_fault_spoils_the_ledger_only_without_the_guard(fault, tmp_path):
    names = [fault, f"{fault}-unguarded"]
    guarded, unguarded = on_device([write(tmp_path / name, ADAMW | {"run_name": name}) for name in names])
    assert unguarded["replayed"]["ledger"] != unguarded["eager"]["ledger"]
    assert has_the_eager_bits(guarded)
    assert len(about_graphs(guarded)) == (fault == "frozen-length")  # moved weights only need new graphs


@pytest.mark.every(2)
@pytest.mark.parametrize(("fault", "cause"), [("waiting-model", "synchronizing"), ("full-memory", "memory")])
def test_a_run_says_once_that_it_goes_on_without_graphs(fault, cause, tmp_path):
    (result,) = on_device([write(tmp_path / "run", ADAMW | {"run_name": fault, "max_steps": 5}, longest=3)])
    (warning,) = about_graphs(result)
    assert cause in warning and has_the_eager_bits(result) and not result["faults"]


@pytest.mark.parametrize(
    "name", ["adamw", *(pytest.param(name, marks=pytest.mark.release) for name in list(INTERPRETED)[1:])]
)
def test_the_fused_kernels_run_in_tritons_interpreter_and_replay(name, tmp_path):
    pytest.importorskip("liger_kernel")
    path = write(tmp_path / "run", INTERPRETED[name] | {"dtype": "float16", "max_eval_samples": 2}, longest=1)
    (result,) = on_device([path], TRITON_INTERPRET="1")
    assert not result["faults"], result["faults"][0]
    replayed = result["replayed"]
    assert replayed["kernels"] == [own for own in ALL_KERNELS if own != "norm" or name != "a perturbed head"]
    assert replayed["passes"][-1]["kernels"] < 100 and has_the_eager_bits(result)
    on_cpu = [commit.loss for commit in LocalRun(load(path)).steps()]
    assert [loss for _, loss in replayed["ledger"]] == pytest.approx(on_cpu, rel=0.01)


@pytest.mark.parametrize("kernel", ["attention", pytest.param("activation", marks=pytest.mark.release)])
def test_a_run_says_once_that_it_goes_on_without_a_kernel_that_fails_after_the_self_check(kernel, tmp_path):
    keys = INTERPRETED["adamw"] | {"run_name": f"failing-{kernel}", "dtype": "float16", "max_eval_samples": 2}
    environment = {} if kernel == "attention" else {"TRITON_INTERPRET": "1"}
    (result,) = on_device([write(tmp_path / "run", keys, longest=1)], **environment)
    failed = result["replayed"]
    (warning,) = failed["warnings"]
    assert f"for {kernel}:" in warning and "shared memory" in warning and not result["faults"]
    for (_, loss), (_, expected) in zip(failed["ledger"], result["eager"]["ledger"], strict=True):
        assert loss == pytest.approx(expected, rel=0.01)
    assert (failed["passes"][-1]["kernels"] < 100) == (kernel != "attention")  # graphs need that kernel's shapes
