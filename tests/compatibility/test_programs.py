"""Programs and parts that were written for release 0.3.0 make the commits that the core makes."""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import zoray
from tests.compatibility import programs
from tests.support.local_run import LocalRun
from zoray._core.config.load import load
from zoray._core.loading.load import load_model
from zoray._core.privacy.key import make_key
from zoray.optimizers import adamw, muon
from zoray.registry import ESTIMATORS

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
OLD = "tests.compatibility.programs"
TEXTS = {"kind": "causal_lm", "train": str(HERE / "0.2.0/data/text.jsonl"), "max_length": 16}
PAIRS = {"train": str(HERE / "0.3.0/data/pairs.jsonl")}
PROMPTS = {
    "kind": "reward",
    "train": str(HERE / "0.2.0/data/prompts.jsonl"),
    "reward": "tests.support.reward_functions:variety",
    "max_new_tokens": 6,
}
BACKPROP = {"estimator": "backprop", "batch_size": 4, "per_pass_batch_size": 2}
ADAMW = {**BACKPROP, "optimizer": "adamw"}
MUON = {**BACKPROP, "bytes_per_step": 4000}
SPSA = {"directions": 4, "directions_per_pass": 2, "per_direction_batch_size": 2}
SITES = {
    "task": {"kind": "causal_lm", "max_length": 16},
    "sites": {"north": {"train": TEXTS["train"]}, "south": {"train": str(HERE / "0.2.0/data/text-eval.jsonl")}},
}


class Lion(zoray.SlopeOptimizer):
    moments = programs.Lion.moments
    direction = programs.Lion.direction


class PerExample(zoray.Loss):
    compute = programs.PerExample.compute


@pytest.fixture
def configure(tmp_path):
    def configure(keys):
        usual = {"model": str(HERE.parent / "model"), "task": TEXTS, "max_steps": 2, "learning_rate": 0.003}
        (tmp_path / "run.yaml").write_text(json.dumps(usual | keys))
        return load(tmp_path / "run.yaml")

    return configure


def commits(config):
    made = list(LocalRun(config).steps())
    assert len(made) == 2 and all(commit.applied for commit in made)
    return made


@pytest.mark.parametrize(("old", "new"), [(adamw.AdamW(), zoray.AdamW()), (muon.Muon(), zoray.Muon())])
def test_the_loop_of_the_manual(old, new, configure):
    config = configure(ADAMW)

    def batch(step, part):
        ids = torch.arange(16).view(2, 8) + 20 * step + 7 * part + 10
        return {"input_ids": ids, "labels": ids}

    keys = {"learning_rate": 0.01, "max_steps": 2, "optimizer": new, "bytes_per_step": 4000}
    expected = list(zoray.train_steps(load_model(config), batch, **keys))
    assert programs.plain(load_model(config), old, batch, [0.01] * 2) == expected


@pytest.mark.every(3)
@pytest.mark.parametrize(
    "keys",
    [
        SPSA,
        {**SPSA, "method": "fzoo"},
        ADAMW,
        {**MUON, "backprop_blocks": 1, "lower_blocks": "spsa"},
        {**ADAMW, "task": PAIRS},
        {**ADAMW, "task": PROMPTS, "beta": 0.1},
    ],
    ids=["spsa", "fzoo", "adamw", "hybrid", "dpo", "policy gradient"],
)
def test_the_estimator_of_a_run_file(keys, configure):
    assert programs.train(configure(keys)) == commits(configure(keys))


PARTS = {
    "Lion and PerExample": (
        ADAMW,
        {"optimizer": f"{OLD}:Lion", "loss": f"{OLD}:PerExample"},
        {"optimizer": f"{__name__}:Lion", "loss": f"{__name__}:PerExample"},
    ),
    "policy gradient": ({**ADAMW, "task": PROMPTS, "scale_rewards": "batch"}, {"loss": f"{OLD}:OwnPolicyGradient"}, {}),
    "dpo": ({**ADAMW, "task": PAIRS}, {"loss": f"{OLD}:OwnDpo"}, {}),
    "optimizer": (MUON, {"optimizer": f"{OLD}:OwnMuon"}, {}),
    "optimizer at sites": (MUON | SITES, {"optimizer": f"{OLD}:OwnMuon"}, {}),
    "Lion at sites": (ADAMW | SITES, {"optimizer": f"{OLD}:Lion"}, {"optimizer": f"{__name__}:Lion"}),
}


@pytest.mark.every(3)
@pytest.mark.parametrize(("keys", "old", "new"), PARTS.values(), ids=PARTS)
def test_a_run_file_names_old_parts(keys, old, new, configure):
    expected = commits(configure(keys | new))
    assert commits(configure(keys | old)) == expected
    if "sites" not in keys:
        assert programs.train(configure(keys | old)) == expected


@pytest.mark.every(3)
@pytest.mark.parametrize("keys", [ADAMW, ADAMW | SITES, MUON | SITES], ids=["adamw", "adamw at sites", "muon at sites"])
def test_a_subclass_of_backprop_in_the_registry(keys, configure, monkeypatch):
    expected = commits(configure(keys))
    monkeypatch.setitem(ESTIMATORS.data, "backprop", programs.OwnBackprop)
    assert commits(configure(keys)) == expected


@pytest.fixture
def private(tmp_path, monkeypatch):
    """Return a function that gives the keys of a private run, each time with an unused copy of one key."""
    monkeypatch.setattr("zoray._core.privacy.account.calibrated", lambda terms: replace(terms, multiplier=1.0))
    monkeypatch.setattr("zoray._core.privacy.budget.spent", lambda terms, sums: terms.epsilon * sums / terms.steps)

    def private():
        key = tmp_path / f"key-{len(list(tmp_path.glob('key-*')))}"
        make_key(str(key))
        (key / "key.json").write_text(json.dumps({"key": "07" * 32, "address": str(key)}))
        return {"task": {**TEXTS, "prompt": "a"}, "privacy": {"epsilon": 3, "key": str(key)}}

    return private


@pytest.mark.parametrize("keys", [ADAMW, SPSA], ids=["adamw", "spsa"])
def test_a_private_run(keys, private, configure):
    assert programs.train(configure(keys | private())) == commits(configure(keys | private()))


@pytest.mark.parametrize(("keys", "name", "own"), [(ADAMW, "backprop", "OwnBackprop"), (SPSA, "spsa", "OneBatch")])
def test_a_replaced_estimator_leaves_a_private_run_private(keys, name, own, private, configure, monkeypatch):
    expected = commits(configure(keys | private()))
    monkeypatch.setitem(ESTIMATORS.data, name, f"{OLD}:{own}")
    assert commits(configure(keys | private())) == expected


@pytest.mark.release
def test_an_added_estimator_trains_but_not_on_private_data(private, configure, tmp_path):
    """The values of the key `estimator` are fixed when the schema is imported, so this takes a new process."""
    configure({**SPSA, "task": private()["task"]})
    program = f"""
from zoray.registry import ESTIMATORS
ESTIMATORS["one_batch"] = "{OLD}:OneBatch"

import pytest
from tests.compatibility.programs import train
from tests.support.local_run import LocalRun
from zoray.config import load
from zoray.errors import ConfigError

path = {str(tmp_path / "run.yaml")!r}
config = load(path, ["estimator=one_batch"])
assert train(config) == list(LocalRun(config).steps()) != train(load(path))
with pytest.raises(ConfigError, match="noise"):
    LocalRun(load(path, ["estimator=one_batch", "method=mezo", "privacy.epsilon=3"]))
"""
    subprocess.run([sys.executable, "-c", program], cwd=HERE.parents[1], check=True)


def test_settings_take_another_estimator(configure):
    from actors.settings import settings
    from zoray.estimators.two_sided import TwoSided

    usual = settings(configure(SPSA), 0, {})
    assert (usual.estimator.directions, usual.tolerance.slope_bits) == (4, None)
    changed = replace(usual, estimator=TwoSided(6, 3))
    assert (changed.directions, changed.committer.passes) == (6, [range(3), range(3, 6)])


def test_an_objective_may_bring_its_engine():
    from zoray.forward.objective import Objective

    made = []
    objective = Objective()
    objective.engine = lambda *arguments: made.append(arguments)
    zoray.Replica(torch.nn.Linear(2, 2), objective=objective).prove({})
    assert made[0][2] is objective


@pytest.mark.slow
def test_a_program_makes_the_objective_of_a_reward_function(tmp_path):
    from tests.support.prompts import opened
    from zoray.data.reward import Rewarded

    name = "tests.support.reward_functions:same"
    _, task = opened(tmp_path, [{"prompt": "a film"}], {"kind": "reward", "reward": name})
    batch = task.batch([0])
    expected = task.objective.rated(["a"], batch).sums.tolist()
    generator = task.objective.write
    for objective in (Rewarded(generator, name, 30.0), Rewarded(write=generator, name=name, seconds=30.0)):
        assert objective.identity == task.objective.identity
        assert objective.rated(["a"], batch).sums.tolist() == expected and objective.answers == ["a"]
