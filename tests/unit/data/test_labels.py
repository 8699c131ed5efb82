"""Labels become the classes that the user meant, in every format, or are refused."""

import json

import pytest

from tests.support.data_files import write_labels
from zoray.data.class_labels.classes import read_classes
from zoray.data.labels import number_of_label
from zoray.errors import DataError
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task

COMPOSED, DECOMPOSED = "n\xe9gatif", "ne\u0301gatif"
SENTIMENT = ["POSITIVE", "NEGATIVE"]
INFERENCE = ["CONTRADICTION", "NEUTRAL", "ENTAILMENT"]


@pytest.fixture
def configure(tmp_path):
    """The configuration for some labels, and a model with the classes `trained`, or without a head."""

    def configure(labels, suffix=".jsonl", trained=None, declared=None, held_out=None, classes=None):
        head = {"architectures": ["BertForSequenceClassification"], "id2label": dict(enumerate(trained or ()))}
        (tmp_path / "config.json").write_text(json.dumps(head if trained else {"architectures": ["BertModel"]}))
        task = {"kind": "classification", "train": write_labels(tmp_path / f"train{suffix}", labels, declared)}
        if classes:
            task["labels"] = classes
        if held_out:
            task["eval"] = write_labels(tmp_path / "eval.jsonl", held_out)
            task["score_trained_rows"] = True  # all rows have one text
        return RunConfig.model_validate({"model": str(tmp_path), "max_steps": 1, "task": task})

    return configure


def check(config, labels, names, numbers, warning):
    classes = read_classes(config)
    assert classes.names == names
    assert [classes.number(label, "here") for label in labels] == numbers
    assert classes.rows == [numbers.count(number) for number in range(len(names))]
    assert [warning in text for text in classes.warnings] == ([True] if warning else [])
    assert read_classes(config) == read_classes(config), "the cache gives the same"


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
@pytest.mark.parametrize(
    ("labels", "names", "numbers", "warning"),
    [
        (["d", "c", "B", "d"], ["B", "c", "d"], [2, 1, 0, 2], None),
        (["good", "Good", "GOOD", "bad", "Bad"], ["bad", "good"], [1, 1, 1, 0, 0], "'GOOD' = 'Good' = 'good'"),
        (["Good", "Good", "good", "bad"], ["bad", "Good"], [1, 1, 1, 0], "one class"),
        ([COMPOSED, DECOMPOSED, "positif\xa0", "\u200bpositif"], [COMPOSED, "positif"], [0, 0, 1, 1], None),
        (["not spam", "not_spam", "spam"], ["not spam", "not_spam", "spam"], [0, 1, 2], "look alike"),
        (["C", "C++", "C#"], ["C", "C#", "C++"], [0, 2, 1], None),
        ([True, "FALSE", "true"], ["false", "true"], [1, 0, 1], None),
        (["1.00", "0.00", 1, 0.0, "+1", "1,0", "1.0e+00"], ["0", "1"], [1, 0, 1, 0, 1, 1, 1], None),
        ([0, 1, 2, 0, 4], ["0", "1", "2", "3", "4"], [0, 1, 2, 0, 4], "1 of 5 classes have no row: 3"),
        ([5, 4, 3, 2, 1], ["1", "2", "3", "4", "5"], [4, 3, 2, 1, 0], None),
        ([50000, 404, 200, 10**12], ["200", "404", "50000", str(10**12)], [2, 1, 0, 3], None),
        ([4, 0], ["0", "4"], [1, 0], None),
        ([1, -1], ["-1", "1"], [1, 0], None),
        ([2, 0, -1, -2], ["-2", "-1", "0", "2"], [3, 2, 1, 0], None),
        (["02", "01"], ["01", "02"], [1, 0], None),
        (["None", "Mild", "Severe"], ["Mild", "None", "Severe"], [1, 0, 2], "'None' is taken to be a class"),
        (["NA", "EU", "APAC"], ["APAC", "EU", "NA"], [2, 1, 0], "'NA' is taken to be a class"),
        ([0, 1, "unsure"], ["0", "1", "unsure"], [0, 1, 2], "some are names"),
        (list(range(30)), [str(n) for n in range(30)], list(range(30)), "class of their own"),
    ],
)
def test_labels_become_classes(configure, suffix, labels, names, numbers, warning):
    check(configure(labels, suffix), labels, names, numbers, warning)


@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
@pytest.mark.parametrize(
    ("labels", "words"),
    [
        *(([0, 1, missing], ["no label", "row 3"]) for missing in ("NA", float("nan"), "None", "?", "#DIV/0!")),
        *((["good", "bad", missing], ["no label", "row 3"]) for missing in ("NA", "n/a", "NULL", "<NA>", "#N/A")),
        ([0, ""], ["row 2, column label"]),
        ([0, None], ["row 2, column label"]),
        ([1, 0.8, 0.75], ["0.8 is a score", "row 2"]),
        (["0,8", "0,25"], ["0,8 is a score", "row 1"]),
        ([0, 1, -100], ["-100 is not the number of a class", "row 3"]),
        ([0, 1, -1], ["-1", "class", "task.labels"]),
        (["Good", "good"], ["label Good", "two classes"]),
    ],
)
def test_what_is_no_class_is_refused(configure, suffix, labels, words):
    with pytest.raises(DataError) as caught:
        read_classes(configure(labels, suffix))
    assert [word for word in words if word not in str(caught.value)] == []


@pytest.mark.parametrize(
    ("trained", "labels", "names", "numbers", "warning"),
    [
        (SENTIMENT, ["NEGATIVE", "POSITIVE"], SENTIMENT, [1, 0], None),
        (SENTIMENT, ["negative", "Positive"], SENTIMENT, [1, 0], None),
        (INFERENCE, ["entailment", "contradiction"], INFERENCE, [2, 0], "no row: NEUTRAL"),
        (SENTIMENT, [1, 0.0], SENTIMENT, [1, 0], "0 = POSITIVE, 1 = NEGATIVE"),
        (["2", "1", "0"], [0, 1, 2], ["2", "1", "0"], [2, 1, 0], None),
        (["1 star", "2 stars"], [2, 1], ["1 star", "2 stars"], [1, 0], "1 = 1 star"),
        (["LABEL_0", "LABEL_1"], [1, 0], ["0", "1"], [1, 0], None),
        (["LABEL_0", "LABEL_1"], ["LABEL_1", "label_0"], ["0", "1"], [1, 0], None),
        (["NA", "nan", "en"], ["en", "nan", "NA"], ["NA", "nan", "en"], [2, 1, 0], None),
        (SENTIMENT, ["spam", "ham"], ["ham", "spam"], [1, 0], None),
        (SENTIMENT, [0, 1, 2], ["0", "1", "2"], [0, 1, 2], None),
    ],
)
def test_a_trained_classifier_keeps_its_classes_where_the_data_have_them(
    configure, trained, labels, names, numbers, warning
):
    check(configure(labels, trained=trained), labels, names, numbers, warning)


def test_the_names_of_a_class_label_are_used_and_matched_with_those_of_the_model(configure):
    declared = ["entailment", "neutral", "contradiction"]
    check(configure([0, 1, 2], ".parquet", declared=declared), [0, 1, 2], declared, [0, 1, 2], None)
    check(configure([0, 1, 2], ".parquet", INFERENCE, declared), [0, 1, 2], INFERENCE, [2, 1, 0], None)
    with pytest.raises(DataError, match=r"-1 .* class"):
        read_classes(configure([0, 1, -1], ".parquet", declared=declared))


@pytest.mark.parametrize(
    ("labels", "names", "numbers"),
    [
        (["good", "Good", "NA", "0.8"], ["0.8", "Good", "NA", "good"], [3, 1, 2, 0]),
        (["1.00", 1, "0.0"], ["0", "1", "1.00"], [2, 1, 0]),
        ([3, 1], ["0", "1", "2", "3"], [3, 1]),
        (SENTIMENT, ["NEGATIVE", "POSITIVE"], [1, 0]),
    ],
)
def test_a_stored_run_keeps_the_classes_that_it_began_with(configure, labels, names, numbers):
    check(configure(labels, trained=SENTIMENT, classes=names), labels, names, numbers, None)


def test_batches_and_warnings_of_the_task(configure, tiny_tokenizer):
    tokenizer = tiny_tokenizer("bert")
    config = configure(["negative", "positive", "Positive"], trained=SENTIMENT, held_out=["NEGATIVE "])
    for _ in ("tokenized", "cached"):
        task = load_task(config, tokenizer)
        assert (task.num_labels, task.id2label) == (2, {0: "POSITIVE", 1: "NEGATIVE"})
        assert task.batch(range(3))["labels"].tolist() == [1, 0, 0]
        assert task.eval_batch(0)["labels"].tolist() == [1]
        assert sum("'Positive' = 'positive'" in text for text in task.warnings) == 1
    assert load_task(configure([0, 1], held_out=["1.00"]), tokenizer).id2label is None
    for label, words in ((2, "no label '2'; they have 0, 1"), ("NA", "has no label"), (0.5, "no label '0.5'")):
        with pytest.raises(DataError, match=f"(?s){words}.*eval.jsonl, row 2"):
            load_task(configure([0, 1], held_out=[0, label]), tokenizer)


def test_label_words_are_found_by_the_same_rules():
    words = {"1": "a", COMPOSED: "b", "x": "c", "X": "d", "None": "e"}
    section = {"kind": "classification", "train": "t", "prompt": "{text}", "label_words": words}
    task = RunConfig.model_validate({"model": "m", "max_steps": 1, "task": section}).task
    labels = ["1.00", 1.0, DECOMPOSED.upper(), "x", "X", "none"]
    assert [number_of_label(task, {"label": label}, "here") for label in labels] == [0, 0, 1, 2, 3, 4]
    for label, message in ((None, "no label"), ("NA", "no label"), (2, "no word")):
        with pytest.raises(DataError, match=message):
            number_of_label(task, {"label": label}, "here")


@pytest.mark.parametrize("variant", [COMPOSED, DECOMPOSED, "\uff3aebra", "zebra"])
def test_classes_have_one_order_however_a_row_spells_its_label(configure, variant):
    labels = ["Zebra", "Zebra", COMPOSED, "apple", variant]
    assert read_classes(configure(labels)).names == ["apple", COMPOSED, "Zebra"]
    stored = ["Zebra", "apple", COMPOSED]
    assert read_classes(configure(labels, classes=stored)).names == stored
