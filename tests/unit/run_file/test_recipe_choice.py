"""A run says what it trains. It has AdamW with LoRA, unless its file names another method or recipe."""

import re

import pytest

from tests.support.advice import loaded, problems, ways_out, write_inputs
from tests.support.paths import ROOT
from tests.support.private_runs import write_rows
from zoray.run_file.conversion import convert
from zoray.run_file.recipe_choice import RECIPES, describe_training, method_keys, recipe_of
from zoray.run_file.yaml12 import dump_yaml, parse, read_document

TEXTS = {"model": "model", "task": {"train": "texts.jsonl"}}
PAIRS = TEXTS | {"task": {"train": "pairs.jsonl"}}
REWARDS = TEXTS | {"task": {"train": "prompts.jsonl", "reward": "zoray.rewards:exact"}}
LABELS = {"label_column": "answer", "label_words": {"Monday": "a", "Sunday": "b"}}
WORDS = TEXTS | {"task": {"train": "prompts.jsonl", "prompt": "{prompt}", **LABELS}}
CLASSES = TEXTS | {"task": {"kind": "classification", "train": "classes.jsonl"}}
PRIVATE = {
    "model": "model",
    "max_steps": 5,
    "task": {"kind": "causal_lm", "train": "texts.jsonl", "text_column": "body", "max_length": 64},
    "privacy": {"epsilon": 3},
}
ADAMW, CALIBRATED, HEAD = RECIPES
CURVATURE = {"method": "curvature"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recipes")
    write_inputs(folder)
    write_rows(folder / "classes.jsonl", ({"text": f"note {row}", "label": row % 2} for row in range(64)))
    return folder


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        (TEXTS, ["adamw", "lora", " 8 distinct"]),
        (TEXTS | {"find_rate": True}, ["grouped", "find_rate", "full", " 8 distinct"]),
        (TEXTS | CURVATURE | {"directions": 32}, ["curvature", "full", " 128 distinct"]),
        (PAIRS | ADAMW, ["adamw", "dpo", "lora", " 16 distinct"]),
        (WORDS | CALIBRATED, ["grouped", "calibrated", " 8 distinct"]),
        (WORDS | HEAD, ["bold_driver", "head", " 2,048 distinct"]),
        (TEXTS | {"trainable": "q_proj", "method": "fzoo", "learning_rate": 0.01}, ["fzoo", "q_proj", " 4 distinct"]),
        (PRIVATE | ADAMW, ["adamw", "lora", " 1,024 distinct"]),
    ],
)
def test_a_start_names_the_method_the_trainable_and_the_distinct_examples(keys, words, folder):
    line = describe_training(loaded(folder, keys))
    assert [word for word in words if word not in line] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "loss"),
    [
        (TEXTS, "likelihood"),
        (CLASSES, "likelihood"),
        (WORDS, "likelihood"),
        (PAIRS, "dpo"),
        (REWARDS, "policy_gradient"),
        (PRIVATE, "likelihood"),
    ],
)
def test_a_file_without_a_recipe_has_adamw_with_lora(keys, loss, folder):
    config = loaded(folder, keys)
    assert (recipe_of(config), config.trainable_name, config.loss) == (ADAMW, "lora", loss)
    assert config == loaded(folder, keys | ADAMW) == loaded(folder, keys | {"estimator": "backprop"})


@pytest.mark.slow
@pytest.mark.parametrize("recipe", [{}, CALIBRATED, HEAD, CURVATURE, {"find_rate": True}, {"optimizer": "muon"}])
def test_no_number_changes_the_method(recipe, folder):
    config = loaded(folder, WORDS | recipe)
    sizes = {"batch_size": 8} if config.recipe_rules.backpropagates else {"directions": 64, "epsilon": 0.01}
    for name, value in {"learning_rate": 2e-4, "max_steps": 3, "weight_decay": 0.1, **sizes}.items():
        other = loaded(folder, WORDS | recipe | {name: value})
        assert (method_keys(other), other.trainable_name) == (method_keys(config), config.trainable_name), name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "of_spsa", "method"),
    [
        (TEXTS, {"directions": 32}, "curvature"),
        (TEXTS, {"estimator": "spsa"}, "curvature"),
        (TEXTS | {"trainable": "lora"}, {"epsilon": 0.01, "directions_per_pass": 4}, "curvature"),
        (WORDS, {"per_direction_batch_size": 8}, "curvature"),
        (REWARDS | {"trainable": "lora"}, {"directions": 32}, "evolution"),
        (PRIVATE | {"learning_rate": 1e-6}, {"directions": 4}, "mezo"),
    ],
)
def test_a_key_of_spsa_without_a_method_is_refused_and_the_advised_lines_work(keys, of_spsa, method, folder):
    (problem,) = problems(folder, keys | of_spsa)
    assert problem.key in of_spsa
    lines = [parse(line, "advice") for line in re.findall("`(.*?)`", problem.advice)]
    assert {"method": method} in lines
    for line in lines:
        config = loaded(folder, keys | of_spsa | line)
        assert config.estimator == "spsa" and line in (recipe_of(config), method_keys(config))
    assert set(re.search("leave (.*) out", problem.advice)[1].split(" and ")) == set(of_spsa)
    assert recipe_of(loaded(folder, keys)) == ADAMW


@pytest.mark.parametrize("keys", [TEXTS, TEXTS | {"find_rate": True}, TEXTS | CURVATURE, REWARDS, WORDS | HEAD])
def test_a_rate_with_the_keys_of_its_method_changes_nothing_else(keys, folder):
    config = loaded(folder, keys)
    tuned = loaded(folder, keys | method_keys(config) | {"learning_rate": 0.005})
    assert tuned.model_dump() == config.model_dump() | {"learning_rate": 0.005}


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        PAIRS | CURVATURE | {"beta": 0.1},
        TEXTS | {"find_rate": True, "quantization": {"bits": 4}},
        TEXTS | {"find_rate": True, "delay": 1},
        TEXTS | {"loss": "policy_gradient"},
        TEXTS | {"method": "bold_driver"},
        TEXTS | {"method": "bold_driver", "trainable": "lora"},
        TEXTS | CURVATURE | {"trainable": "lora", "batch_size": 8},
        TEXTS | CURVATURE | {"trainable": "full", "batch_size": 8},
        TEXTS | {"trainable": "subspace", "memory": {"kind": "streamed"}},
        TEXTS | ADAMW | {"directions": 8},
        TEXTS | ADAMW | {"trainable": "lora", "epsilon": 0.01},
        TEXTS | ADAMW | {"trainable": "subspace"},
        TEXTS | CALIBRATED | {"trainable_tokens": ["<a>"]},
        WORDS | {"objective": "accuracy"},
        WORDS | ADAMW | {"objective": "accuracy"},
        WORDS | ADAMW | HEAD,
        WORDS | HEAD | {"grow": "replicas"},
        WORDS | HEAD | {"num_train_epochs": 2},
        PRIVATE | CALIBRATED,
    ],
    ids=lambda keys: str({name: value for name, value in keys.items() if name not in TEXTS}),
)
def test_each_way_out_of_an_error_works_and_one_leads_to_a_recipe(keys, folder):
    (problem,) = problems(folder, keys)
    runs = [loaded(folder, way) for way in ways_out(keys, problem)]
    assert any(recipe_of(run) for run in runs), problem


def test_a_converted_file_has_adamw(folder):
    (folder / "theirs.yaml").write_text(dump_yaml(TEXTS | {"lora_r": 8}))
    assert recipe_of(loaded(folder, convert(folder / "theirs.yaml", folder).keys)) == ADAMW


def test_pairs_whose_columns_the_file_names_are_told_of_dpo(folder, caplog):
    task = {"train": "pairs.jsonl", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}
    assert loaded(folder, PAIRS | ADAMW | {"task": task}).loss == "likelihood"
    assert "loss: dpo" in caplog.text


@pytest.mark.parametrize(
    "path", [*ROOT.glob("configs/**/*.yaml"), *ROOT.glob("launch/examples/*.yaml")], ids=lambda path: path.name
)
def test_an_example_names_a_recipe(path):
    data = read_document(path).data
    if path.name == "mezo.yaml":  # the baseline
        assert data["method"] == "mezo"
    else:
        assert any(recipe.items() <= data.items() for recipe in RECIPES)
