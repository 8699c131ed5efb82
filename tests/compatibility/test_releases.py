"""Each stored run opens whole: status, verify, export, evaluate and resume. `stored.py` describes the runs."""

import hashlib
import inspect
import json
import os
import re
import subprocess
import sys

import pytest
import yaml

from launch.results.compact import compact
from launch.results.evaluate import evaluate
from launch.results.export import export
from launch.results.stored import open_run
from launch.stored.code import unloadable_code
from launch.stored.summary import stored_status
from launch.training.train import resume
from tests.compatibility.stored import HERE, KEYS, RUNS, exported, longer, runnable, tensors, verified
from tests.support.commands import ZORAY
from tests.support.local_run import LocalRun
from tests.support.reward_functions import variety
from tests.support.without_ray import without_ray
from zoray.errors import ConfigError
from zoray.run.folder import RunFolder
from zoray.schema.fixed import fixed_keys
from zoray.system.release import FORMAT

pytestmark = pytest.mark.slow

WITH_CLASSES = ["v9-python", "v10-python"]
"""Their optimizer is a pickle, without which their steps cannot be replayed."""

REPLAYED = [name for name in RUNS if name not in WITH_CLASSES] + runnable(WITH_CLASSES)

QUANTIZED = [name for name, run in RUNS.items() if run.get("quantized")]

EVALUATED = ("core-label-words", "reward", "v3-dpo", "v3-fp4", "v6-head", "v8-chats", "v9-label-words", "v9-classifier")
"""Those that CI evaluates: their prompts, held-out rows or weights depend on what the door writes in."""


def in_ci(names, chosen):
    return [name if name in chosen else pytest.param(name, marks=pytest.mark.release) for name in names]


def test_every_stored_run_is_tried():
    found = {path.parents[1].name for path in HERE.glob("*/*/ledger/commits.bin") if "d59b0b2" not in path.parts}
    assert found == set(RUNS)


def test_the_stored_runs_have_a_status(runs):
    statuses = {name: stored_status(RunFolder.find(name, str(runs))) for name in RUNS}
    found = {name: (status.state, status.progress.step) for name, status in statuses.items()}
    assert found == {name: ("done", run["steps"]) for name, run in RUNS.items()}


@pytest.mark.parametrize("name", REPLAYED)
def test_a_stored_run_verifies_and_exports_the_same_bits(runs, name, tmp_path, capsys):
    assert verified(runs / name, capsys)[RUNS[name]["steps"]] == RUNS[name]["digest"]
    assert exported(runs / name, tmp_path / "export") == RUNS[name]["tensors"]
    for file, digest in RUNS[name].get("files", {}).items():
        assert hashlib.sha256((tmp_path / "export" / file).read_bytes()).hexdigest() == digest


@pytest.mark.parametrize("name", in_ci(REPLAYED, ("lora", "v7-calibrated")))
def test_a_stored_run_has_the_same_bits_once_it_is_compacted(runs, name, tmp_path, capsys):
    compact(name, None, True, str(runs), trust=True)
    assert open_run(name, str(runs))[2].floor
    test_a_stored_run_verifies_and_exports_the_same_bits(runs, name, tmp_path, capsys)


def test_a_snapshot_below_the_floor_of_a_stored_run_exports(runs, tmp_path, capsys):
    rows = open_run("v5-compacted", str(runs))[0].rows("digests")
    digest = next(row["digest"] for row in rows if row["step"] == 4)
    export("v5-compacted", str(tmp_path / "export"), 4, True, str(runs))
    assert digest in capsys.readouterr().out


@pytest.mark.release
@pytest.mark.parametrize("name", ["core-label-words", "v9-label-words", *QUANTIZED])
def test_an_export_has_the_same_bits_with_the_kernels_of_another_cpu(runs, name, tmp_path):
    other_cpu = {"MKL_CBWR": "COMPATIBLE", "ATEN_CPU_CAPABILITY": "default"}
    command = [sys.executable, "-m", "zoray", "export", runs / name, "--to", tmp_path / "export", *RUNS[name]["export"]]
    subprocess.run(command, env=os.environ | other_cpu, check=True)
    assert tensors(tmp_path / "export") == RUNS[name]["tensors"]


@pytest.mark.parametrize("name", in_ci(runnable(name for name in RUNS if name not in ("v3-sites", *KEYS)), EVALUATED))
def test_a_stored_run_evaluates(runs, name, capsys):
    last = RunFolder(runs / name).last("evaluations")
    evaluate(name, last["step"], True, str(runs))
    result = json.loads(capsys.readouterr().out)
    assert (result["step"], result["count"]) == (last["step"], last["count"])
    # CPUs round products in bfloat16 and in 8 bits differently.
    is_coarse = name in ("full-bfloat16", "v3-stored-format", "v2-quantized-classifier")
    assert result["loss"] == pytest.approx(RUNS[name].get("loss", last["loss"]), abs=0.02 if is_coarse else 1e-3)


@pytest.mark.every(7)
@pytest.mark.parametrize(
    "name",
    [
        "full-float32",
        "lora",
        "core-label-words",
        "cores-in-layers",
        "v3-spsa",
        "v3-muon",
        "v3-adamw",
        "v3-classifier",
        "v3-dpo",
        "v5-calibrated",
        "v6-found-rate",
        "v6-head",
        "v7-class-weights",
        "v8-chats",
        "v8-classes",
        "v9-no-recipe",
        "v9-label-words",
        "v9-classifier",
        "v10-chats",
        "v10-from-run",
        "v10-head",
        "v11-completions",
        "v11-calibrated",
    ],
)
def test_the_steps_of_a_stored_run_have_the_losses_that_they_had(runs, name):
    """They depend on the run's tokens, and later on its gradients. Runs that sample get other samples in 0.11.0."""
    folder, config, ledger = open_run(name, str(runs))
    # As in a resume: another LAPACK would give calibrated factors other signs.
    run = LocalRun(config, trainable_file=folder.read_trainable_file(ledger))
    losses = [commit.loss for commit in run.steps()]
    assert losses == pytest.approx([commit.loss for commit in ledger.commits()], abs=0.02)
    assert losses[0] == pytest.approx(next(ledger.commits()).loss, abs=1e-4)


def assert_resumed(run, capsys):
    """The new steps depend on the CPU, so they are verified, and not compared with recorded ones."""
    stored = RUNS[run.name]
    digests = verified(run, capsys)
    assert digests[stored["steps"]] == stored["digest"] != digests[stored["steps"] + 2]


ON_RAY = ["v4-python", "v4-pace", "v8-pipeline", "v11-python", *WITH_CLASSES]


@pytest.mark.every(5)
@pytest.mark.parametrize("name", [name for name in RUNS if name not in (*ON_RAY, *KEYS, "v3-sites")])
def test_a_stored_run_resumes(runs, name, capsys):
    with without_ray():
        resume(str(runs / name), [longer(name)])
    folder = RunFolder(runs / name)
    folder.write_config(folder.config([longer(name)]))  # as the command does
    assert_resumed(runs / name, capsys)


@pytest.mark.parametrize("name", in_ci(runnable(ON_RAY), WITH_CLASSES))
def test_a_stored_run_resumes_on_ray(runs, name, shared_ray, capsys):
    folder = RunFolder(runs / name)
    keys = fixed_keys(folder.config([longer(name)]))
    done = subprocess.run([*ZORAY, "resume", runs / name, longer(name)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert yaml.safe_load(folder.config_path.read_text())["format"] == FORMAT
    assert fixed_keys(folder.config()) == keys
    assert_resumed(runs / name, capsys)


@pytest.mark.every(2)
@pytest.mark.parametrize("name", ["v4-python", "v9-python"])
def test_a_run_of_another_python_resumes_with_the_call_that_its_refusal_shows(runs, name, shared_ray, capsys):
    ledger = (runs / name / "ledger/commits.bin").read_bytes()
    with without_ray(), pytest.raises(ConfigError) as raised:
        resume(str(runs / name), [longer(name)])
    assert (runs / name / "ledger/commits.bin").read_bytes() == ledger
    call = re.search(r"zoray\.open.*(?=\))", raised.value.advice)[0]
    definitions = (runs / "program/train.py").read_text().partition("zoray.train(")[0]
    others = f"from parts import PerExample\n{inspect.getsource(variety)}".replace("Sequence", "list")
    (runs / "program/again.py").write_text(f"{definitions}{others}{call}, {longer(name)})\n")
    done = subprocess.run([sys.executable, runs / "program/again.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert_resumed(runs / name, capsys)
    assert not unloadable_code(RunFolder(runs / name))


def test_a_pickle_at_a_relative_path_needs_trust_too(runs):
    with pytest.raises(ConfigError, match="pickled:Scaled"):
        export("v10-python", str(runs / "export"), None, True, str(runs))
