"""A conflict is explained by the keys that the user wrote, with advice that works in the user's run."""

import re

import pytest

from tests.support.advice import loaded, problems, ways_out, write_inputs
from zoray.schema import features
from zoray.schema.conflicts import CONFLICTS

TEXTS = {
    "model": "model",
    "max_steps": 20,
    "task": {"kind": "causal_lm", "train": "texts.jsonl", "text_column": "body", "max_length": 64},
}
PAIRS = TEXTS | {"task": {"train": "pairs.jsonl"}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("conflicts")
    write_inputs(folder)
    return folder


def test_every_feature_has_a_conflict_and_every_conflict_has_advice():
    declared = {value for value in vars(features).values() if isinstance(value, features.Feature)}
    assert {feature for conflict in CONFLICTS for feature in conflict[:2]} == declared
    for first, second, _, instead in CONFLICTS:
        assert second.applies and (instead or first.instead or second.instead)


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        (TEXTS | {"optimizer": "muon", "delay": 1}, ["delay"]),
        (TEXTS | {"optimizer": "muon", "delay": 1, "trainable": "full"}, ["delay", "trainable"]),
        (TEXTS | {"optimizer": "muon", "privacy": {"epsilon": 3}}, ["privacy", "optimizer"]),
        (PAIRS | {"optimizer": "adamw", "trainable": "bias_and_norm"}, ["trainable"]),  # the data have chosen DPO
    ],
)
def test_an_error_names_no_default_and_no_recognized_key(keys, named, folder):
    (problem,) = problems(folder, keys)
    assert re.findall(r"`(\w+)", problem.what) == named
    assert problem.key == named[0]


def test_advice_that_leads_to_another_conflict_is_not_given(folder):
    keys = TEXTS | {"optimizer": "adamw", "trainable": "full"}
    assert "muon" in problems(folder, keys)[0].advice
    assert "muon" not in problems(folder, keys | {"privacy": {"epsilon": 3}})[0].advice


def test_advice_for_another_optimizer_covers_the_keys_of_the_old_one(folder):
    keys = TEXTS | {"optimizer": "adamw", "trainable": "subspace", "batch_size": 4}
    (problem,) = problems(folder, keys)
    runs = [loaded(folder, way) for way in ways_out(keys, problem)]
    assert {(run.estimator, run.trainable_name) for run in runs} == {("spsa", "subspace"), ("backprop", "lora")}
    to_spsa, to_lora = problems(folder, keys | {"learning_rate": 1e-4})[0].advice.split(" Or ")
    assert "learning_rate" in to_spsa and "learning_rate" not in to_lora


@pytest.mark.parametrize(
    "other", [{"delay": 1}, {"trainable": "calibrated"}, {"check_share": 0.1}, {"optimizer": "muon"}]
)
def test_no_advice_gives_up_privacy(other, folder):
    keys = TEXTS | {"optimizer": "adamw", "privacy": {"epsilon": 3}} | other
    (way,) = ways_out(keys, *problems(folder, keys))
    assert loaded(folder, way).privacy
