"""What the releases stored and offered still works.

Each has a folder with its interface and its runs of tests/model: 0.2.0 is commit 6c840fd, bdb4d72 came later with
the same version, 0.3.0 is commit 26f9306, 0.4.0 is commit e9e16f71, 0.5.0 is commit 881d8c06, 0.6.0 is commit
ca7c5d12, 0.7.0 is commit bc0b71d1, and 0.8.0 is commit 8ea3d700.

The adapter that v7-kept continues is gone on purpose, and its base had a chat template that tests/model lacks.
v8-owned has moved since it became the owner of snapshots/v8-owned.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from launch._internal.results.compact import compact
from launch._internal.results.evaluate import evaluate
from launch._internal.results.export import export
from launch._internal.results.stored import base_replica, open_run
from launch._internal.results.verify import verify
from tests.compatibility.interface import gone, interface
from tests.compatibility.names import broken, record
from tests.support.commands import ZORAY
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from zoray.data.load import load_task
from zoray.identity import identify, ledger_header
from zoray.loading import make_batches
from zoray.methods import METHODS
from zoray.methods.mezo import Mezo
from zoray.models.source import load_tokenizer

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
RELEASES = ["0.2.0", "bdb4d72", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0"]
CURRENT = "0.9.0"  # its names and its interface are recorded; its runs are those of all other tests


def recorded(release, name):
    return json.loads((HERE / release / f"{name}.json").read_text())


RUNS = {name: run for release in RELEASES for name, run in recorded(release, "expected")["runs"].items()}


def runnable(names):
    """Leave out the run of `zoray.train` where its pickled reward cannot run. It verifies and exports there too."""
    return [name for name in names if name != "v4-python" or sys.version_info[:2] == (3, 11)]


@pytest.fixture
def runs(tmp_path, monkeypatch):
    """A copy of the stored runs, whose configurations name the model."""
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    copy = tmp_path / "runs"
    for release in RELEASES:  # all read the data of the first
        shutil.copytree(HERE / release, copy, dirs_exist_ok=True)
    for config in copy.glob("*/config*.yaml"):
        config.write_text(config.read_text().replace('"@MODEL@"', json.dumps(str(MODEL))))
    key = copy / "key" / "key.json"
    key.write_text(key.read_text().replace('"@KEY@"', json.dumps(str(key.parent))))
    return copy


def tensors(folder):
    """Type, shape and SHA-256 of each tensor in a folder's safetensors files."""
    described = {}
    for path in folder.glob("*.safetensors"):
        data = path.read_bytes()
        start = 8 + int.from_bytes(data[:8], "little")
        for name, about in json.loads(data[8:start]).items():
            if name != "__metadata__":
                begin, end = about["data_offsets"]
                digest = hashlib.sha256(data[start + begin : start + end]).hexdigest()
                described[name] = f"{about['dtype']} {about['shape']} {digest}"
    return described


@pytest.mark.parametrize("name", RUNS)
def test_a_stored_run_verifies_and_exports_the_same_bits(runs, name, tmp_path, capsys):
    verify(name, str(runs))
    assert RUNS[name]["digest"] in capsys.readouterr().out
    flags = RUNS[name]["export"]
    step = int(flags[flags.index("--step") + 1]) if "--step" in flags else None
    export(name, str(tmp_path / "export"), step, "--adapter" in flags, str(runs))
    assert tensors(tmp_path / "export") == RUNS[name]["tensors"]
    for file, digest in RUNS[name].get("files", {}).items():
        assert hashlib.sha256((tmp_path / "export" / file).read_bytes()).hexdigest() == digest


ONE_OF_EACH = ("lora", "v2-hybrid", "v3-sites", "v4-pace", "v5-compacted", "v6-head", "v7-calibrated", "v8-owned")


@pytest.mark.every(3)
@pytest.mark.parametrize(
    "name", [name if name in ONE_OF_EACH else pytest.param(name, marks=pytest.mark.release) for name in RUNS]
)
def test_a_stored_run_has_the_same_bits_once_it_is_compacted(runs, name, tmp_path, capsys):
    compact(name, None, True, str(runs))
    assert open_run(name, str(runs))[2].floor
    test_a_stored_run_verifies_and_exports_the_same_bits(runs, name, tmp_path, capsys)


def test_a_snapshot_below_the_floor_of_a_stored_run_exports(runs, tmp_path, capsys):
    rows = open_run("v5-compacted", str(runs))[0].rows("digests")
    digest = next(row["digest"] for row in rows if row["step"] == 4)
    export("v5-compacted", str(tmp_path / "export"), 4, True, str(runs))
    assert digest in capsys.readouterr().out


@pytest.mark.release
def test_a_merged_probe_has_the_same_bits_with_the_kernels_of_another_cpu(runs, tmp_path):
    other_cpu = {"MKL_CBWR": "COMPATIBLE", "ATEN_CPU_CAPABILITY": "default"}
    command = [sys.executable, "-m", "zoray", "export", runs / "core-label-words", "--to", tmp_path / "export"]
    subprocess.run(command, env=os.environ | other_cpu, check=True)
    assert tensors(tmp_path / "export") == RUNS["core-label-words"]["tensors"]


@pytest.mark.every(3)
@pytest.mark.parametrize(
    "name", runnable(name for name in RUNS if name not in ("full-bfloat16", "v3-sites", "v3-private"))
)
def test_a_stored_run_evaluates(runs, name, capsys):
    evaluate(name, None, True, str(runs))
    result = json.loads(capsys.readouterr().out)
    last = json.loads((runs / name / "metrics" / "evaluations.jsonl").read_text().splitlines()[-1])
    assert (result["step"], result["count"]) == (last["step"], last["count"])
    assert result["loss"] == pytest.approx(last["loss"], abs=1e-3)


@pytest.mark.parametrize("name", ["full-float32", "lora", "core-label-words", "cores-in-layers"])
def test_a_run_file_computes_what_it_did(runs, name):
    """The same header, and the same first step but for the rounding of this CPU."""
    folder, config, ledger = open_run(name, str(runs))
    replica = base_replica(folder, config, ledger)
    task = load_task(config, load_tokenizer(config))
    replica.objective = task.objective
    estimator = config.estimator_rule
    batches = make_batches(config, task, replica.model)
    prepared = estimator.prepare(replica, batches.first())
    identity = replace(identify(replica, task.digest, config), version="0.2.0", settings="")
    assert ledger_header(config, identity, task, folder.read_core(ledger), prepared) == ledger.header
    results = [estimator.measure(replica, 0, part, batches.of_pass(0, part)) for part in range(len(estimator.passes))]
    commit = estimator.decide(0, results, learning_rate=config.rate_at(0), previous=ledger.genesis).commit
    stored = next(ledger.commits())
    assert commit.loss == pytest.approx(stored.loss, abs=1e-4)
    assert commit.coefficients == pytest.approx(stored.coefficients, abs=3)


@pytest.mark.every(3)
@pytest.mark.parametrize(
    "name",
    [
        "v3-spsa",
        "v3-muon",
        "v3-adamw",
        "v3-classifier",
        "v3-dpo",
        "v3-policy",
        "v4-episodes",
        "v5-calibrated",
        "v6-found-rate",
        "v6-head",
        "v7-class-weights",
        "v8-chats",
    ],
)
def test_the_steps_of_a_stored_run_have_the_losses_that_they_had(runs, name):
    """They depend on the run's tokens and samples, and from the second step on on its gradients."""
    folder, config, ledger = open_run(name, str(runs))
    # As in a resume: another LAPACK would give calibrated factors other signs.
    factors = folder.path / "core.safetensors"
    run = LocalRun(config, trainable_file=factors.read_bytes() if factors.exists() else None)
    losses = [commit.loss for commit in run.steps()]
    assert losses == pytest.approx([commit.loss for commit in ledger.commits()], abs=0.02)
    assert losses[0] == pytest.approx(next(ledger.commits()).loss, abs=1e-4)


def test_a_method_that_sets_the_flags_of_the_release_gets_its_estimator():
    class Mine(Mezo):
        one_sided = True

    assert (Mine.estimator, Mine().measures_curvature) == ("one_sided", False)
    assert METHODS["fzoo"].one_sided and METHODS["curvature"].measures_curvature and not METHODS["mezo"].one_sided


@pytest.mark.every(3, start=1)
@pytest.mark.parametrize(
    "name",
    [
        *runnable(["full-float32", "v2-backprop", "v3-policy", "v4-pace", "v4-python", "v5-compacted", "v6-continued"]),
        "v7-kept",
        "v8-chats",
        pytest.param("v8-owned", marks=pytest.mark.release),
        pytest.param("v8-pipeline", marks=pytest.mark.release),
        pytest.param("v7-calibrated", marks=pytest.mark.release),
        pytest.param("v7-class-weights", marks=pytest.mark.release),
        pytest.param("v6-found-rate", marks=pytest.mark.release),
        pytest.param("v6-head", marks=pytest.mark.release),
        pytest.param("v5-calibrated", marks=pytest.mark.release),
        pytest.param("v4-episodes", marks=pytest.mark.release),
    ],
)
def test_a_stored_run_resumes(runs, name, shared_ray, capsys):
    """The new steps depend on the CPU, so they are verified, and not compared with recorded ones."""
    stored = RUNS[name]
    end = stored["steps"] + 2
    max_steps = stored.get("resume_max_steps", end)  # a step with a grown batch counts as more than one
    command = [*ZORAY, "resume", runs / name, f"max_steps={max_steps}"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    verify(name, str(runs))
    digests = dict(re.findall(r"step (\d+): digest (\w+)", capsys.readouterr().out))
    assert digests[str(stored["steps"])] == stored["digest"] != digests[str(end)]


@pytest.mark.release
def test_a_private_run_gets_the_sums_that_its_key_has_paid_for(runs, shared_ray, capsys):
    """Its budget is spent. So after the loss of its last commit, it can end only as it did."""
    run = runs / "v3-private"
    ledger = run / "ledger" / "commits.bin"
    whole = ledger.read_bytes()
    ledger.write_bytes(whole[:-100])
    for name in ("state.json", "metrics/digests.jsonl"):
        (run / name).unlink()
    done = subprocess.run([*ZORAY, "resume", run], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert ledger.read_bytes() == whole


@pytest.mark.parametrize("release", [*RELEASES, CURRENT])
def test_every_name_is_there_and_takes_its_arguments(release):
    assert list(broken(recorded(release, "names"))) == []


def test_the_next_release_promises_only_what_is_public():
    names = record()
    assert {name for name in names if name.startswith("zoray")} == {
        "zoray",
        "zoray.errors",
        "zoray.own_process",
        "zoray.rewards",
    }
    assert not any("compat" in name for name in names)
    assert {"Replica.probe", "AdamW.beta1", "exact.sqrt"} <= {entry.partition("(")[0] for entry in names["zoray"]}
    assert list(broken(names)) == []


@pytest.mark.parametrize(
    ("module", "entry"),
    [
        ("zoray.nothing", "LIMIT"),
        ("zoray.ledger.log", "LIMIT"),
        ("zoray.ledger.commits", "Commit.nothing"),
        ("zoray.ledger.log", "Ledger.create(folder)"),
        ("zoray.ledger.log", "Ledger.create(folder, header=...)"),
        ("zoray.ledger.log", "Ledger.create(header, folder)"),
        ("zoray.ledger.log", "Ledger.create(path, header)"),
        ("actors.replica", "ReplicaActor.join(self, genesis)"),
        ("actors.replica", "ReplicaActor.introduce(self, file)"),
    ],
)
def test_a_broken_name_is_noticed(module, entry):
    assert len(list(broken({module: [entry]}))) == 1


@pytest.mark.parametrize("release", [*RELEASES, CURRENT])
def test_nothing_of_the_interface_is_gone(release):
    assert list(gone(recorded(release, "api"), interface())) == []


def test_a_removed_key_is_noticed():
    now = interface()
    assert list(gone(now, {**now, "config": [key for key in now["config"] if key != "seed"]})) == ["key seed"]
