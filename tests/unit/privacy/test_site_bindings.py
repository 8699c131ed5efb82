"""A private site answers no second question for free: not by a digest, and not by a prompt or a model that fails."""

import json
import shutil
from dataclasses import replace

import pytest
from safetensors.torch import load_file, save_file

from tests.support.configs import with_traits
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.private_runs import configure, curator_of, notes, write_rows
from zoray.errors import ConfigError, DataError
from zoray.model.weights.source import load_tokenizer
from zoray.privacy.key import make_key
from zoray.schema.tasks import TASKS
from zoray.schema.traits import Trait
from zoray.step.loading.task import load_task

SITE = "north"


@pytest.fixture(autouse=True)
def _no_search_for_noise(monkeypatch):
    monkeypatch.setattr("zoray.privacy.account.calibrated", lambda terms: replace(terms, multiplier=1.0))


@pytest.fixture
def folder(tmp_path):
    write_rows(tmp_path / "rows.jsonl", notes(range(40)))
    make_key(str(tmp_path / "key"))
    shutil.copytree(MODEL, tmp_path / "model")
    return tmp_path


def asking(folder, prompt="Note:", site=SITE, task=(), privacy=(), **keys):
    """Return the configuration of a run with this prompt."""
    first = configure(folder, privacy, model=str(folder / "model"), **at(folder, site), **keys)
    section = {"kind": "causal_lm", "prompt": prompt, "max_length": 16, "train": first.task.train, **dict(task)}
    return type(first).model_validate(first.model_dump() | {"task": section})


def at(folder, site):
    return {"sites": {site: {"train": str(folder / "rows.jsonl")}}, "site": site} if site else {}


def marks(word):
    return f"Note{{ '!' if '{word}' in text else '' }}:"


def fails_on(word):
    return f"Note{{ 1 / 0 if '{word}' in text else '' }}:"


def refusal(config, monkeypatch):
    """Return the error of a run that must be refused before it opens the data."""
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match="bound to its first run") as caught:
        patch.delattr("zoray.data.load.PrivateRows")
        patch.delattr("zoray.data.load.class_of")
        curator_of(config)
    assert caught.value.is_free_of_data
    return str(caught.value)


def edit(path, **fields):
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | fields))


def test_a_right_guess_and_a_wrong_one_get_the_same_refusal(folder, monkeypatch):
    name = curator_of(asking(folder, marks("zzzz"))).data_name
    guesses = [ask(word) for ask in (marks, fails_on) for word in ("17 is", "71 is")]
    (error,) = {refusal(asking(folder, prompt), monkeypatch) for prompt in guesses}
    assert "task.prompt" in error
    assert curator_of(asking(folder, marks("zzzz"), learning_rate=0.5)).data_name == name


def test_a_first_run_that_fails_has_had_its_question(folder, monkeypatch):
    with pytest.raises(DataError):
        curator_of(asking(folder, fails_on("17 is")))
    refusal(asking(folder, fails_on("71 is")), monkeypatch)
    shutil.rmtree(folder / "key" / SITE / "bound")
    assert curator_of(asking(folder)).budget


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"task": {"max_length": 17}},
        {"task": {"text_column": "patient"}},
        {"task": {"chat": True}},
        {"task": {"chat_template": "{{ messages }}"}},
        {"task": {"chat_template_kwargs": {"guess": "a"}}},
        {"task": {"other_forms": [{"prompt": "{label}"}]}},
        {"privacy": {"unit": "patient"}},
    ],
    ids=str,
)
def test_the_keys_that_make_tokens_are_bound(folder, keys, monkeypatch):
    curator_of(asking(folder))
    refusal(asking(folder, **keys), monkeypatch)


def test_all_keys_of_a_task_are_fixed_and_so_bound_unless_they_only_name_something():
    for section in TASKS.values():
        free = {name for name, field in section.model_fields.items() if field.json_schema_extra != {"fixed": True}}
        free -= {"score_trained_rows"}  # a private run compares no held-out row with its training rows
        free -= {"predict_whole_rows"}  # only predictions read it
        free -= {"accept"}  # a private run accepts everything, since a refusal would tell of its rows
        free -= {"metrics"}  # they read only held-out rows, which a private run must have declared public
        assert not section.has_targets or free <= {"train", "eval", "functions_dir", "template"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "fields"),
    [
        ("tokenizer.json", {"normalizer": {"type": "Replace", "pattern": {"String": "17 is"}, "content": "!"}}),
        ("tokenizer_config.json", {"truncation_side": "left"}),
        ("tokenizer_config.json", {"chat_template": "{{ messages }}"}),
        ("config.json", {"vocab_size": 100}),
    ],
)
def test_the_files_that_make_tokens_are_bound(folder, file, fields, monkeypatch):
    curator_of(asking(folder))
    edit(folder / "model" / file, **fields)
    refusal(asking(folder), monkeypatch)


def test_a_tokenizer_is_bound_wherever_it_is_read_from(folder):
    config = asking(folder)
    tokenizer = load_tokenizer(config)
    load_task(config, tokenizer)
    load_task(config, tokenizer)
    load_task(config.model_copy(update={"model": str(MODEL)}), load_tokenizer(configure(folder)))
    tokenizer.add_tokens(["17 is"])
    with pytest.raises(ConfigError, match="the tokenizer"):
        load_task(config, tokenizer)


def test_the_prompt_does_not_meet_changed_rows(folder):
    config = asking(folder, fails_on("71 is"))
    assert curator_of(config).budget
    write_rows(folder / "rows.jsonl", notes(range(80)))
    with pytest.raises(ConfigError, match="other training data"):
        curator_of(config)


@pytest.mark.slow
def test_other_weights_do_not_run_on_the_rows(folder, monkeypatch):
    config = asking(folder)
    assert LocalRun(config).worker and LocalRun(config).worker
    monkeypatch.delattr("zoray.step.batches.Batches.first")
    with pytest.raises(ConfigError, match="seed"):
        _ = LocalRun(config.model_copy(update={"seed": 1})).worker
    path = folder / "model" / "model.safetensors"
    save_file({name: weight * 2 for name, weight in load_file(path).items()}, path, {"format": "pt"})
    with pytest.raises(ConfigError, match="first weights"):
        _ = LocalRun(config).worker


def test_a_site_scores_its_own_rows_without_its_key(folder):
    shutil.rmtree(folder / "key")
    config = asking(folder)
    assert load_task(config, load_tokenizer(config), for_training=False).train_size == 40


@pytest.mark.parametrize("site", [None, SITE])
def test_the_header_does_not_tell_whether_two_prompts_give_the_same_tokens(folder, site):
    first = curator_of(asking(folder, marks("zzzz"), site))
    name = first.data_name
    if site:
        shutil.rmtree(folder / "key" / site / "bound")
    second = curator_of(asking(folder, marks("71 is"), site))
    assert second.budget.secret.name() == first.budget.secret.name()
    assert second.data_name != name


@pytest.mark.slow
@pytest.mark.parametrize("site", [None, SITE])
def test_a_key_with_terms_in_an_older_form_keeps_its_charges(folder, site, monkeypatch):
    config = asking(folder, marks("zzzz"), site)
    budget = curator_of(config).budget
    budget.charge("first")
    budget.release("first", b"sum")
    place = folder / "key" / (site or "")
    terms = json.loads((place / "terms.json").read_text())
    del terms["later_sizes"]
    (place / "terms.json").write_text(json.dumps(terms | {"old_names": False}))
    shutil.rmtree(place / "bound", ignore_errors=True)

    resumed = curator_of(config)
    resumed.budget.charge("first")
    assert resumed.budget.released("first") == b"sum" and len(list((place / "charges").iterdir())) == 1
    if site:
        refusal(asking(folder, marks("17 is")), monkeypatch)
    else:
        assert curator_of(asking(folder, marks("17 is"), site)).budget.terms == budget.terms


def test_a_trait_that_changes_the_tokens_is_bound(folder, monkeypatch):
    config = asking(folder)
    name = curator_of(config).data_name
    assert "double_bos" in refusal(with_traits(config, Trait.DOUBLE_BOS), monkeypatch)
    assert curator_of(with_traits(config, Trait.SEEDED_HEAD)).data_name == name
