"""Several labels in a cell are read, trained, evaluated and exported as such."""

import json

import pytest
import torch
from transformers import AutoModelForSequenceClassification

from launch.results.export import export
from launch.serving.classify import ServedClassifier
from launch.serving.request import RequestError
from tests.support.data_files import write_labels
from tests.support.paths import MODEL
from tests.support.run_builder import build_run
from tests.support.tiny_models import SENTENCES
from zoray.data.class_labels.classes import read_classes
from zoray.errors import DataError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task

SETS = [[0], [0, 1], [1, 2], []]
TABLE = "text,label\nthe film,a\ngood good,a#b\nend,c#b\na,\n"


def configure(folder, cells, *overrides):
    (folder / "run.yaml").write_text(
        f"model: {MODEL}\nmax_steps: 1\ntask: {{train: {write_labels(folder / 'a.jsonl', cells)}}}"
    )
    return load(folder / "run.yaml", overrides)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cells", "names"),
    [
        (["a", "a#b", "c#b", ""], None),
        (["a", "b#a", "c#b", ""], "abc"),
        (["a", "B, a", "b, c, b", " "], "abc"),
        (["[a]", "[b, a]", "[c, b]", "[]"], "abc"),
        (["a|", ["a", "b"], "c|b", []], "abc"),
        (["['a']", "['a' 'b']", '["b", "c"]', "[]"], "abc"),
        (["a", '{"choices": ["a", "b"]}', "{'b', 'c'}", "()"], "abc"),
        ([[0], [1, 0], [1.0, "2"], []], "012"),
        ([[1, 0, 0], "[1. 1. 0.]", [False, True, True], [0, 0, 0]], "012"),
    ],
)
def test_cells_with_several_labels(tmp_path, cells, names):
    config = configure(tmp_path, cells, *([] if names else ["task.label_separator=#"]))
    classes = read_classes(config)
    assert classes.names == list(names or "abc") and classes.rows == [2, 2, 1]
    assert [classes.of_cell(cell, config.task, "here") for cell in cells] == SETS


@pytest.mark.parametrize(
    ("cells", "keys", "warns"),
    [
        (["C#", "C", "F#"], [], False),
        (["good", "very good", "bad"], [], False),
        (["Salem, OR", "Bend, OR", "Reno, NV"], [], True),
        (["a", "b", "a+b"], [], True),
        (["a", "b", "a#b"], ["task.multi_label=false"], False),
    ],
)
def test_names_that_contain_a_separator(tmp_path, cells, keys, warns):
    classes = read_classes(configure(tmp_path, cells, *keys))
    assert classes.names == sorted(cells)
    assert any("task.label_separator" in warning for warning in classes.warnings) == warns


@pytest.mark.parametrize(("cell", "key"), [("a#b", "label_separator"), (["a", "b"], "multi_label")])
def test_data_that_the_command_has_not_seen_are_checked_by_the_run(tmp_path, cell, key):
    task = {"kind": "classification", "train": write_labels(tmp_path / "a.jsonl", ["a", "b", cell])}
    with pytest.raises(DataError, match=f"(?s)row 3.*task.{key}"):
        read_classes(RunConfig.model_validate({"model": str(MODEL), "max_steps": 1, "task": task}))


def train(folder, model, **keys):
    (folder / "a.csv").write_text(TABLE)
    task = {
        "train": str(folder / "a.csv"),
        "eval": str(folder / "a.csv"),
        "score_trained_rows": True,
        "label_separator": "#",
    }
    return build_run(folder, model, "classification", task=task, **keys)


@pytest.mark.every(4)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "keys"),
    [
        ("gpt2", {"optimizer": "adamw", "learning_rate": 0.02, "max_steps": 40}),
        (
            "gpt2",
            {
                "trainable": "head",
                "method": None,
                "learning_rate": None,
                "directions": 32,
                "per_direction_batch_size": 4,
                "max_steps": 40,
            },
        ),
        ("roberta", {"estimator": "backprop", "learning_rate": 1e-3}),
        ("bart", {"max_steps": 20}),
    ],
)
def test_the_export_has_the_loss_and_the_scores_of_the_run(tmp_path, model, keys):
    run = train(tmp_path, model, **keys)
    before, after = run.evaluations.values()
    assert after.loss < before.loss and (model != "gpt2" or after.accuracy == after.score == 1)

    export(run.name, str(tmp_path / "export"), None, False, run.output_dir)
    exported = AutoModelForSequenceClassification.from_pretrained(tmp_path / "export")
    assert exported.config.problem_type == "multi_label_classification"
    batch = load_task(run.config, load_tokenizer(run.config)).batch(range(4))
    output = exported(**batch)
    assert output.loss.item() == pytest.approx(after.loss, abs=1e-4)
    pairs = [({i for i in range(3) if row[i] > 0}, set(right)) for row, right in zip(output.logits, SETS, strict=True)]
    assert after.correct == sum(found == right for found, right in pairs)
    scores = [2 * len(found & right) / (len(found) + len(right)) if found | right else 1 for found, right in pairs]
    assert after.score_sum == pytest.approx(sum(scores))

    served = ServedClassifier(run.name, run.output_dir)
    reply = served.classify(b'{"input": ["the film", "good good", "end", "a"]}')
    assert [{"abc".index(name) for name in row["labels"]} for row in reply["data"]] == [found for found, _ in pairs]
    assert torch.allclose(torch.tensor([row["probs"] for row in reply["data"]]), output.logits.sigmoid(), atol=1e-4)
    for body in (b"{", b'{"input": []}', b'{"input": [["a", "b"]]}', b'{"prompt": "a"}'):
        with pytest.raises(RequestError):
            served.classify(body)


@pytest.mark.slow
def test_a_classifier_of_pairs_is_served_with_one_label(tmp_path):
    run = build_run(tmp_path, "bert", "classification", task={"text_pair_column": "label"}, max_steps=1)
    logits = run.model(**load_task(run.config, load_tokenizer(run.config)).batch([0])).logits[0]
    body = json.dumps({"input": [[SENTENCES[0], "bad"]]}).encode()
    (row,) = ServedClassifier(run.name, run.output_dir).classify(body)["data"]
    assert row["label"] == ("bad", "good")[logits.argmax()] and row["probs"] == pytest.approx(
        logits.softmax(0).tolist()
    )
