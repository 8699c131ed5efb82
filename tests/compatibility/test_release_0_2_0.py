"""What release 0.2.0 stored and offered still works. The folder 0.2.0 has runs that it made of tests/model."""

import hashlib
import json
import re
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from launch.results.evaluate import evaluate
from launch.results.export import export
from launch.results.stored import base_replica, open_run
from launch.results.verify import verify
from tests.compatibility.interface import gone, interface
from zoray.data.load import load_task
from zoray.identity import identify, ledger_header
from zoray.loading import make_batches
from zoray.methods import METHODS
from zoray.methods.mezo import Mezo
from zoray.models.source import load_tokenizer

pytestmark = pytest.mark.slow

STORED = Path(__file__).with_name("0.2.0")
MODEL = Path(__file__).resolve().parents[1] / "model"
RUNS = json.loads((STORED / "expected.json").read_text())["runs"]


@pytest.fixture
def runs(tmp_path, monkeypatch):
    """A copy of the stored runs, whose configurations name the model."""
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    copy = shutil.copytree(STORED, tmp_path / "runs")
    for config in copy.glob("*/config.yaml"):
        config.write_text(config.read_text().replace('"@MODEL@"', json.dumps(str(MODEL))))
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
    export(name, str(tmp_path / "export"), None, "--adapter" in RUNS[name]["export"], str(runs))
    exported = tensors(tmp_path / "export")
    expected = dict(RUNS[name]["tensors"])
    if name == "core-label-words":
        check_merged_head(tmp_path / "export")
        del exported["lm_head.weight"], expected["lm_head.weight"]
    assert exported == expected


def check_merged_head(folder):
    """The rows of the label words are a float32 product, whose last bits depend on the CPU."""
    weights = load_file(folder / "model.safetensors")
    expected = weights["transformer.wte.weight"].clone()
    for row, values in json.loads((STORED / "core-label-words-head.json").read_text()).items():
        expected[int(row)] = torch.tensor(values)
    torch.testing.assert_close(weights["lm_head.weight"], expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", ["full-float32", "lora", "core-label-words", "cores-in-layers", "reward"])
def test_a_stored_run_evaluates(runs, name, capsys):
    evaluate(name, None, True, str(runs))
    result = json.loads(capsys.readouterr().out)
    recorded = json.loads((runs / name / "metrics" / "evaluations.jsonl").read_text().splitlines()[-1])
    assert (result["step"], result["count"]) == (recorded["step"], recorded["count"])
    assert result["loss"] == pytest.approx(recorded["loss"], abs=1e-3)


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
    identity = replace(identify(replica, task.digest, config), version="0.2.0")
    assert ledger_header(config, identity, task, folder.read_core(ledger), prepared) == ledger.header
    results = [estimator.measure(replica, 0, part, batches.of_pass(0, part)) for part in range(len(estimator.passes))]
    commit = estimator.decide(0, results, learning_rate=config.rate_at(0), previous=ledger.genesis).commit
    stored = next(ledger.commits())
    assert commit.loss == pytest.approx(stored.loss, abs=1e-4)
    assert commit.coefficients == pytest.approx(stored.coefficients, abs=3)


def test_a_method_that_sets_the_flags_of_the_release_gets_its_estimator():
    class Mine(Mezo):
        one_sided = True

    assert (Mine.estimator, Mine().measures_curvature) == ("one_sided", False)
    assert METHODS["fzoo"].one_sided and METHODS["curvature"].measures_curvature and not METHODS["mezo"].one_sided


def test_a_stored_run_resumes(runs, forked_workers, capsys):
    """The new steps depend on the CPU, so they are verified, and not compared with recorded ones."""
    stored = RUNS["full-float32"]
    end = stored["steps"] + 2
    command = [Path(sys.executable).with_name("zoray"), "resume", runs / "full-float32", f"max_steps={end}"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    verify("full-float32", str(runs))
    digests = dict(re.findall(r"step (\d+): digest (\w+)", capsys.readouterr().out))
    assert digests[str(stored["steps"])] == stored["digest"] != digests[str(end)]


def test_nothing_of_the_interface_is_gone():
    assert list(gone(json.loads((STORED / "api.json").read_text()), interface())) == []


def test_a_removed_key_is_noticed():
    now = interface()
    assert list(gone(now, {**now, "config": [key for key in now["config"] if key != "seed"]})) == ["key seed"]
