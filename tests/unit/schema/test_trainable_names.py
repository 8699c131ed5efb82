"""`head`, `subspace` and `core`: which algorithm each name means, and that a run may change between spellings."""

import pytest

from zoray.config import load
from zoray.errors import ConfigError
from zoray.run_file.load import dump
from zoray.schema import RunConfig
from zoray.schema.fixed import fixed_keys
from zoray.step.trainables import make_trainable

TEXT = "{kind: causal_lm, train: t}"
CLASSES = "{kind: classification, train: t}"
WORDS = "{kind: classification, train: t, prompt: '{text}', label_words: {0: bad, 1: good}}"


@pytest.fixture
def config(tmp_path):
    def read(trainable, task, *overrides, stored=False) -> RunConfig:
        path = tmp_path / "run.yaml"
        path.write_text(f"model: m\nmax_steps: 5\ntrainable: {trainable}\ntask: {task}\n")
        return load(path, overrides, stored=stored)

    return read


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trainable", "task", "kind", "method"),
    [
        ("head", CLASSES, "head", "bold_driver"),
        ("head", WORDS, "head", "bold_driver"),
        ("core", WORDS, "head", "bold_driver"),
        ("subspace", WORDS, "subspace", "evolution"),
        ("{core: {}}", WORDS, "subspace", "evolution"),
        ("subspace", TEXT, "subspace", "evolution"),
        ("core", TEXT, "subspace", "evolution"),
        ("lora", TEXT, "lora", "curvature"),
        ("head", TEXT, "full", "curvature"),  # a pattern, which finds lm_head
        ("'.*head.*'", WORDS, "full", "curvature"),
    ],
)
def test_what_a_name_means(config, tmp_path, trainable, task, kind, method):
    run = config(trainable, task)
    assert (run.trainable_name, run.method) == (kind, method)
    (tmp_path / "again.yaml").write_text(dump(run))
    assert load(tmp_path / "again.yaml", stored=True) == run


@pytest.mark.parametrize(("name", "task"), [("head", WORDS), ("subspace", TEXT)])
def test_both_spellings_are_the_same_run(config, name, task):
    assert fixed_keys(config(name, task)) == fixed_keys(config("core", task))


@pytest.mark.parametrize("in_file", ["core", "subspace", "{core: {bases: inputs}}", "{subspace: {bases: inputs}}"])
@pytest.mark.parametrize("name", ["core", "subspace"])
def test_an_override_may_have_the_other_spelling(config, in_file, name):
    settings = make_trainable(config(in_file, TEXT, f"trainable.{name}.numbers=9")).settings
    assert (settings.numbers, settings.bases) == (9, "inputs" if "inputs" in in_file else "gradient")


@pytest.mark.parametrize(
    ("trainable", "task", "fact"),
    [
        ("subspace", CLASSES, "trainable to head"),
        ("{head: {}}", WORDS, "trainable: head"),
        ("{subspace: {number: 3}}", TEXT, "trainable.subspace.numbers"),
        ("{subspace: {}, lora: {}}", TEXT, "only one"),
    ],
)
def test_what_cannot_be_meant_is_refused(config, trainable, task, fact):
    with pytest.raises(ConfigError, match=fact):
        config(trainable, task)
