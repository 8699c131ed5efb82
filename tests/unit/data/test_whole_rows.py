"""All of the data are trained: long rows, the rest of a text, every sheet, and a whole epoch."""

import json
import math
import shutil
from pathlib import Path

import openpyxl
import pytest
from typer.testing import CliRunner

from launch.cli import app
from tests.support.chats import assistant, user
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.without_ray import without_ray
from zoray.errors import ConfigError, DataError
from zoray.model.weights.source import load_tokenizer
from zoray.run.folder import RunFolder
from zoray.run_file.load import dump, load
from zoray.run_file.row_length import context_of, keys_for_cluster, leaving_remote_data
from zoray.step.loading.activations import pass_bytes
from zoray.step.loading.row_memory import check_row_memory
from zoray.step.loading.shapes import shapes_of
from zoray.step.loading.task import load_task

pytestmark = pytest.mark.slow

TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{{ m.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)
SYSTEM = {"role": "system", "content": "Answer in French."}
WORDS = {"kind": "classification", "prompt": "{text}:", "label_words": {0: "a", 1: "the"}}

FORMS = {
    "labels": ({}, lambda text: {"text": text, "label": len(text) % 2}),
    "label words": (WORDS | {"examples": 0}, lambda text: {"text": text, "label": len(text) % 2}),
    "few-shot": (WORDS | {"examples": 16}, lambda text: {"text": text, "label": len(text) % 2}),
    "completions": ({}, lambda text: {"prompt": "Say:", "completion": text}),
    "references": ({"kind": "generation", "prompt": "{text}", "answer": "a"}, lambda text: {"text": text, "a": "b"}),
    "questions": ({}, lambda text: {"messages": [SYSTEM, user(text), assistant("Oui.")]}),
    "answers": ({}, lambda text: {"messages": [SYSTEM, user("Say."), assistant(text)]}),
    "pairs": ({}, lambda text: {"prompt": "Say:", "chosen": " a", "rejected": text}),
    "pairs of chats": (
        {},
        lambda text: {"prompt": [user(text)], "chosen": [assistant("a")], "rejected": [assistant("b")]},
    ),
    "rewards": ({"reward": "tests.support.reward_functions:variety"}, lambda text: {"prompt": text}),
}
SHORT = [f"Item {number}" + " is here" * 20 for number in range(0, 120, 3)]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def model(**described):
    """Return the tiny model with another config.json, which serves as long as no weights are loaded."""
    shutil.copytree(MODEL, "model", dirs_exist_ok=True)
    for name, keys in (("config", described), ("tokenizer_config", {"chat_template": TEMPLATE})):
        path = Path(f"model/{name}.json")
        path.write_text(json.dumps(json.loads(path.read_text()) | keys))
    return "model"


def saved(rows, name="train.jsonl"):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return name


def loaded(task, context=8192, **keys):
    usual = {"model": model(n_positions=context), "optimizer": "adamw", "run_name": "r", "replicas": 1}
    return load(saved([usual | {"task": task} | keys], "run.yaml"))


def of_texts(form, texts, context=8192, **keys):
    task, row = FORMS[form]
    return loaded(task | {"train": saved(map(row, texts))} | keys.pop("task", {}), context, **keys)


def opened(config):
    return load_task(config, load_tokenizer(config.model_keys))


def trained_texts(task):
    return [task.tokenizer.decode(tokens) for tokens in task._train.each("tokens")]


@pytest.mark.parametrize("form", FORMS)
def test_the_length_covers_the_longest_row(form):
    config = of_texts(form, [*SHORT, " the" * 900 + " The end."])
    task = opened(config)
    assert task._train.cut == 0 and task.train_size == len(SHORT) + 1 and "The end." in trained_texts(task)[-1]
    assert 900 < config.task.max_length <= (2048 if form == "few-shot" else 1024)
    Path("stored.yaml").write_text(dump(config))
    assert load("stored.yaml") == config


def test_the_longest_row_is_that_with_most_tokens_in_any_chunk_and_file(monkeypatch):
    monkeypatch.setattr("zoray.data.parallel._CHUNK_ROWS", 4)
    texts = [" function" * 300, *SHORT, "\U0001f600" * 200, *SHORT]
    config = of_texts("completions", texts)
    assert config.task.max_length > 800 and opened(config)._train.cut == 0
    held_out = saved([FORMS["completions"][1](" the" * 2000) | {"prompt": "New:"}], "eval.jsonl")
    assert opened(of_texts("completions", texts, task={"eval": held_out}))._held_out.cut == 0


@pytest.mark.parametrize("form", ["labels", "completions", "answers", "rewards"])
def test_short_rows_leave_the_run_as_it_is_with_the_usual_length(form):
    usual = 128 if form == "labels" else 512
    assert of_texts(form, SHORT) == of_texts(form, SHORT, task={"max_length": usual, "predict_whole_rows": True})


def test_documents_are_packed_to_the_usual_length_and_their_rest_is_trained():
    Path("rules.txt").write_text("Rule says so. " * 200 + "The end.")
    task = opened(loaded({"train": "rules.txt"}))
    assert task.settings.max_length == 512 and task.train_size > 1
    assert "".join(trained_texts(task)) == Path("rules.txt").read_text() + "<|endoftext|>"


@pytest.mark.parametrize("form", ["labels", "completions"])
def test_only_what_the_model_cannot_read_is_cut_and_counted(form):
    task = opened(of_texts(form, [*SHORT, " the" * 650, " the" * 900], context=700))
    assert task.settings.max_length == 700 and task._train.cut == 1
    assert any("1 of 42" in warning for warning in task.warnings)


@pytest.mark.parametrize("form", ["questions", "answers", "pairs of chats"])
def test_a_chat_that_the_model_cannot_read_is_left_out_and_named(form):
    task = opened(of_texts(form, [" the" * 900, *SHORT, " the" * 800], context=700))
    assert task.train_size == len(SHORT) and task._train.cut == 0
    assert any("row 1," in warning and "row 42" in warning for warning in task.warnings)
    with pytest.raises(DataError, match=r"task\.max_length"):
        opened(of_texts(form, [" the" * 900], context=700))


def test_a_given_length_is_kept():
    task = opened(of_texts("answers", [*SHORT, " the" * 900], task={"max_length": 300}))
    assert (task.settings.max_length, task.train_size, task._train.cut) == (300, len(SHORT) + 1, 1)


@pytest.mark.parametrize(
    ("described", "context"),
    [
        ({"n_positions": 1024}, 1024),
        ({"text_config": {"max_position_embeddings": 4096}}, 4096),
        ({"max_position_embeddings": 258}, 256),  # RoBERTa's offset: the tokenizer says 256
        ({"is_encoder_decoder": True}, float("inf")),
        ({"position_biased_input": False}, float("inf")),
    ],
)
def test_the_context_of_a_model(described, context):
    config = of_texts("labels", SHORT, task={"max_length": 8})
    model(**described)
    assert context_of(config) == context


@pytest.mark.parametrize("hiding", [{"privacy": {"epsilon": 3}}, {"sites": {"north": {}}}])
def test_the_length_of_hidden_data_does_not_follow_from_them(hiding):
    def length(texts, context):
        task = {"kind": "classification", "labels": ["a", "b"]}
        if "privacy" in hiding:
            task["train"] = saved(map(FORMS["labels"][1], texts))
        return loaded(task, context, max_steps=2, **hiding).task.max_length

    assert length(SHORT, 512) == length([*SHORT, " the" * 300], 512) == 512
    with pytest.raises(ConfigError, match=r"task\.max_length"):
        length(SHORT, 8192)


def test_a_cluster_measures_the_data_that_only_it_has():
    keys = {"kind": "causal_lm", "text_column": "messages", "train": str(Path("later.jsonl").absolute())}
    with leaving_remote_data():
        sent = keys_for_cluster(loaded(keys, context=700, max_steps=2))
        assert keys_for_cluster(of_texts("answers", [" the" * 900]))["task"]["max_length"] == 1024
    saved(map(FORMS["answers"][1], [" the" * 900]), "later.jsonl")
    task = load(saved([sent | {"model": model(n_positions=700)}], "sent.yaml")).task
    assert (task.max_length, task.skip_long_chats) == (700, True)


def test_a_long_row_does_not_multiply_the_memory_of_a_pass():
    config = of_texts("completions", [*SHORT, " the" * 4000], memory={"kind": "streamed"})
    usual = of_texts("completions", SHORT)
    shapes = shapes_of(config.model_keys)
    assert (config.memory.kind, config.memory.max_tokens) == ("streamed", 4096)
    assert pass_bytes(config, shapes) / 4096 == pass_bytes(usual, shapes) / (512 * usual.plan.rows)
    assert of_texts("completions", [" the" * 4000], memory={"max_tokens": 9000}).memory.max_tokens == 9000


@pytest.mark.every(2)
@pytest.mark.parametrize(
    "recipe", [{"optimizer": "adamw"}, {"optimizer": None, "method": "curvature", "directions": 2}]
)
def test_a_run_trains_a_long_row_in_a_split_batch(recipe, tmp_path, tiny_model):
    wide = tiny_model("llama", tmp_path / "wide", max_position_embeddings=2048)
    config = of_texts("completions", [*SHORT[:3], " the" * 1400], model=str(wide), **recipe)
    assert config.task.max_length > 1400 and config.memory.max_tokens and opened(config)._train.cut == 0
    run = LocalRun(config)
    assert all(math.isfinite(step.loss) for step in run.steps())


def test_a_row_that_does_not_fit_into_memory_is_refused_before_the_run_begins(monkeypatch):
    monkeypatch.setattr("zoray.step.loading.row_memory.free_host_bytes", lambda: 100 << 20)
    roomy = of_texts("completions", SHORT, task={"max_length": 8192})
    check_row_memory(roomy, opened(roomy))
    of_texts("completions", [*SHORT, " the" * 8000])
    with without_ray():
        error = CliRunner().invoke(app, ["train", "run.yaml"]).exception
    assert isinstance(error, ConfigError) and "task.max_length" in error.where
    assert not RunFolder.at("runs", "r").store.has_ledger()


def test_the_default_length_is_a_whole_epoch():
    rows = ({"prompt": f"Order {number}:", "completion": " sent"} for number in range(40_000))
    assert loaded({"train": saved(rows)}).max_steps == 40_000 // 16


def workbook(**sheets):
    book = openpyxl.Workbook()
    book.active.append(["About this file"])
    for name, header in sheets.items():
        sheet = book.create_sheet(name)
        sheet.append(header)
        for number in range(3):
            cells = {"text": f"{name} {number}", "label": "ab"[number % 2], "note": "none"}
            sheet.append([cells[column] for column in header])
    book.save("book.xlsx")
    return {"train": "book.xlsx"}


def test_all_sheets_with_the_columns_are_read():
    sheets = {"January": ["text", "label"], "February": ["label", "note", "text"], "Notes": ["note"]}
    task = opened(loaded(workbook(**sheets)))
    assert trained_texts(task) == [f"{name} {number}" for name in ("January", "February") for number in range(3)]
    assert any("'Notes'" in warning for warning in task.warnings)


@pytest.mark.parametrize("names", [("train", "test"), ("January", "Validation")])
def test_sheets_of_several_splits_are_refused_by_name(names):
    with pytest.raises(DataError, match=names[1]):
        opened(loaded(workbook(**{name: ["text", "label"] for name in names})))
