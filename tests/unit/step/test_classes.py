"""Counts by class and `task.class_weight` agree with scikit-learn, in every way to classify."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch

from actors.guests.link import most_evaluation_bytes
from actors.metrics.class_tables import class_tables
from actors.protocol.messages import Item, Reply
from actors.protocol.wire import decode_reply, encode_reply
from actors.replica.redaction import redaction_for
from launch.results.evaluate import evaluate
from launch.terminal.class_lines import class_details, class_summary
from tests.support.configs import with_traits
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.run_builder import build_run
from tests.support.tiny_models import SENTENCES, make_model, make_tokenizer
from zoray.data.class_labels.class_weights import check_class_weight, class_weights
from zoray.errors import ConfigError, RunError
from zoray.ledger.evaluation import Evaluation
from zoray.model.forward.loss import RowLosses
from zoray.run.class_report import ClassReporter
from zoray.run_file.load import load
from zoray.run_file.yaml12 import dump_yaml
from zoray.schema.fixed import fixed_keys
from zoray.schema.traits import Trait
from zoray.step.records import Kind

NAMES = ["fault", "fine", "slow"]
LABELS = [1] * 8 + [0] + [2] * 3
WORDS = {"prompt": "{text} it is", "label_words": {"fault": "dull", "fine": "good", "slow": "cold"}, "examples": 0}
LONG_WORDS = WORDS | {"label_words": {"fault": "dull film", "fine": "good", "slow": "dull end"}}
SPSA = {"method": "mezo", "learning_rate": 1e-3, "directions": 2, "per_direction_batch_size": 12, "epsilon": 1e-4}
ADAMW = {"optimizer": "adamw", "batch_size": 12, "per_pass_batch_size": 4}
HIDDEN = {"kind": "classification", "labels": NAMES}
ITEM = Item(Kind.EVAL, 0, 0)


def write_rows(folder, labels=LABELS):
    rows = [{"text": SENTENCES[row % 4], "label": NAMES[label]} for row, label in enumerate(labels)]
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return dict.fromkeys(("train", "eval"), str(folder / "rows.jsonl"))


def configure(folder, task, labels=LABELS, **keys):
    paths = write_rows(folder, labels)
    if "sites" in keys:
        keys["sites"] = {"north": paths}
        paths = {}
    elif "privacy" in keys:
        del paths["eval"]
    keys = {
        "model": str(MODEL),
        "max_steps": 1,
        "task": paths | {"max_length": 32, "score_trained_rows": True} | task,
    } | keys
    (folder / "run.yaml").write_text(dump_yaml(keys))
    return load(folder / "run.yaml")


def sent(logits, classes):
    """Return the reply of a replica that has evaluated these logits."""
    ones = torch.ones(len(logits))
    return encode_reply(Reply("r0", ITEM, RowLosses(ones, ones, ones, outputs=logits, classes=classes).summary()))


def received(logits, classes, batch_size):
    replies = map(sent, logits.split(batch_size), classes.split(batch_size))
    return Evaluation.total(decode_reply("r0", ITEM, reply).payload for reply in replies).class_counts


def matrix_of(report):
    matrix = [[0] * len(report["classes"]) for _ in report["classes"]]
    for true, predicted, count in report["confusion"]:
        matrix[true][predicted] = count
    return matrix


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 12, 90])
@pytest.mark.parametrize("multi_label", [False, True])
def test_scores_are_those_of_scikit_learn_in_any_batches(count, multi_label):
    from sklearn import dummy, metrics

    torch.manual_seed(0)
    logits = torch.randn(300, count + 1)
    logits[:, [0, count]] = -9  # the first class is never predicted, and the last one is never true either
    true = torch.randint(count, (300,))
    predicted = logits.argmax(1)
    if multi_label:
        true = (torch.rand_like(logits) < 0.3).float().index_fill(1, torch.tensor(count), 0)
        predicted = (logits > 0).float()
    assert received(logits, true, 7) == received(logits, true, 300)
    report = ClassReporter(multi_label=multi_label).report(received(logits, true, 7))
    pair = true.numpy(), predicted.numpy()
    assert report["macro_f1"] == pytest.approx(metrics.f1_score(*pair, average="macro", zero_division=np.nan))
    if not multi_label:
        assert matrix_of(report) == metrics.confusion_matrix(*pair).tolist()
        baseline = dummy.DummyClassifier().fit(logits.numpy(), pair[0]).score(logits.numpy(), pair[0])
        assert report["majority_accuracy"] == pytest.approx(baseline)
    if count <= 12:
        scores = metrics.precision_recall_fscore_support(*pair, zero_division=0)
        precision, recall, f1, _ = (values[1] for values in scores)
        assert class_tables(report)[-1].rows[1][3:] == [f"{precision:.1%}", f"{recall:.1%}", f"{f1:.3f}"]
    assert len(class_details(report)) < 50
    assert "'0'" in class_summary(report | {"step": 1})[-1].partition("never predicts")[2]


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "task", "keys", "class_weight"),
    [
        ("bert", {}, SPSA, "balanced"),
        ("gpt2", {}, ADAMW, {"Fault": 7, "slow": 0.5}),
        ("gpt2", {}, {"trainable": "head"}, {"fault": 7}),
        ("gpt2", {}, SPSA | {"objective": "accuracy"}, "balanced"),
        ("llama", WORDS, SPSA | {"trainable": "calibrated"}, {"fault": 7}),
        ("llama", WORDS, SPSA | {"memory": {"max_tokens": 64}}, "balanced"),
        ("llama", WORDS, {"trainable": "head"}, "balanced"),
        ("llama", LONG_WORDS, SPSA, "balanced"),
        ("llama", LONG_WORDS, ADAMW, "balanced"),
        ("roberta", WORDS | {"prompt": "{text} it is <mask>"}, ADAMW, "balanced"),
    ],
)
def test_a_step_has_the_weighted_loss_and_an_evaluation_the_plain_one(tmp_path, model, task, keys, class_weight):
    from sklearn import metrics, utils

    base = make_model(model, tmp_path / "base", **({} if task else {"head": "classification"}))
    if model == "roberta":
        tokenizer = make_tokenizer(model)
        tokenizer.add_special_tokens({"mask_token": "<s>"})
        tokenizer.save_pretrained(base)
    # A random encoder's features hardly differ. Behind a probe on them, SPSA's perturbation alone would move the loss.
    config = configure(tmp_path, task | {"class_weight": class_weight}, model=str(base), **keys)
    run = LocalRun(with_traits(config, Trait.SEEDED_HEAD))
    batch = run.task.batch(range(len(LABELS)))
    outputs = run.replica.evaluate(run.model.read(batch) if keys.get("trainable") == "head" else batch).outputs
    probabilities = outputs.double().softmax(1).numpy()
    predicted = probabilities.argmax(1)
    batches = map(run.batches.of_evaluation, range(run.task.eval_batches))
    held_out = Evaluation.total(map(run.worker.evaluate, batches))
    assert held_out.loss == pytest.approx(metrics.log_loss(LABELS, probabilities), abs=1e-5)
    report = ClassReporter().report(held_out.class_counts)
    assert matrix_of(report) == metrics.confusion_matrix(LABELS, predicted).tolist()

    if class_weight != "balanced":
        class_weight = {NAMES.index(name.lower()): weight for name, weight in class_weight.items()}
    expected = metrics.log_loss(LABELS, probabilities, sample_weight=utils.compute_sample_weight(class_weight, LABELS))
    if "objective" in keys:
        expected = 1 - metrics.balanced_accuracy_score(LABELS, predicted)
    assert abs(next(run.steps()).loss - expected) < abs(held_out.loss - expected) / 50


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"trainable": "head"}, ADAMW | {"learning_rate": 0.01, "batch_size": 40}])
def test_the_advice_for_f1_and_for_a_missed_class_finds_that_class(tmp_path, keys):
    labels = [0, 1, 1, 1] * 3 + [1] * 28  # 3 of the 10 rows of one text are faults
    keys = keys | {"model": str(make_model("gpt2", tmp_path / "base", head="classification")), "max_steps": 25}
    with pytest.raises(ConfigError, match=r"task\.class_weight to balanced"):
        configure(tmp_path, {}, labels, objective="f1", **keys)
    for class_weight, faults in ((None, 0), ("balanced", 3)):
        run = LocalRun(configure(tmp_path, {"class_weight": class_weight}, labels, **keys))
        list(run.steps())
        reporter = ClassReporter.of(run.config, {"labels": {"id2label": run.task.id2label}})
        report = reporter.report(run.evaluate().class_counts) | {"step": 25}
        assert report["classes"][0]["correct"] == faults
        assert ("task.class_weight=balanced" in class_summary(report)[-1]) == (not faults)


@pytest.mark.slow
@pytest.mark.parametrize("task", [WORDS, {"multi_label": True}])
def test_eval_counts_by_class_for_a_run_that_has_stored_no_report(tmp_path, capsys, task):
    run = build_run(tmp_path, "gpt2", "classification", task=write_rows(tmp_path) | task, max_steps=1)
    evaluate(run.name, None, True, run.output_dir)
    report = json.loads(capsys.readouterr().out)
    assert {row["name"]: row["examples"] for row in report["classes"]} == {"fault": 1, "fine": 8, "slow": 3}
    assert ("confusion" in report) == (task is WORDS)
    evaluate(run.name, None, False, run.output_dir)
    assert "\n".join(class_details(report)) in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "keys", "wrong", "advised"),
    [
        ({}, {}, "auto", "balanced"),
        ({}, {}, [1, 2], {"fault": 10}),
        ({}, {}, {"fault": 0}, {"fault": 1e-12}),
        ({}, {}, {"falt": 2}, {"fault": 2}),
        (HIDDEN, {}, {"fault": 2, 0: 3}, {0: 3}),
        ({"multi_label": True}, {}, "balanced", None),
        (HIDDEN, {"sites": True}, "balanced", {"fault": 10}),
    ],
)
def test_the_advice_for_wrong_weights_leads_to_a_run(tmp_path, task, keys, wrong, advised):
    keys = ADAMW | keys | {"model": str(make_model("gpt2", tmp_path / "base", head="classification"))}
    with pytest.raises(ConfigError, match=r"task\.class_weight"):
        check_class_weight(configure(tmp_path, task | {"class_weight": wrong}, **keys))
    config = configure(tmp_path, task | {"class_weight": advised}, **keys)
    check_class_weight(config)
    assert next(LocalRun(config).steps()).applied


@pytest.mark.parametrize(
    ("task", "keys"),
    [
        ({"kind": "causal_lm", "text_column": "text"}, {}),
        ({"multi_label": True}, {}),
        (HIDDEN, {"sites": True}),
        (HIDDEN, {"privacy": {"epsilon": 3}}),
    ],
)
def test_a_run_that_refuses_balanced_weights_is_not_advised_to_use_them(tmp_path, task, keys):
    with pytest.raises(ConfigError, match="class_weight"):
        configure(tmp_path, task | {"class_weight": "balanced"}, **ADAMW, **keys)
    with pytest.raises(ConfigError, match="Leave objective out") as raised:
        configure(tmp_path, task, objective="f1", **ADAMW, **keys)
    assert "class_weight" not in raised.value.advice
    reporter = ClassReporter.of(configure(tmp_path, task, **ADAMW, **keys), {"labels": {"id2label": None}})
    assert reporter.class_weight == "unavailable"


@pytest.mark.parametrize("task", [{}, WORDS])
def test_a_ledger_records_the_weights(tmp_path, task):
    assert fixed_keys(configure(tmp_path, task | {"class_weight": {0: 2}}))["task.class_weight"] == {"0": 2}


def test_no_count_of_a_class_leaves_a_site_or_changes_its_weights(tmp_path):
    config = configure(tmp_path, HIDDEN | {"class_weight": {"fault": 4}}, sites=True, **ADAMW).at_site("north")
    part = Evaluation(1.0, 1.0, 2, 2, class_counts=((0, 0, 2),))
    total = redaction_for(config).evaluation(lambda _: part, 0, 3)
    assert (total.count, total.class_counts) == (6, None)
    for rows in ([1, 8, 3], [9, 0, 0]):
        assert class_weights(config, {"fault": 0}, rows) == pytest.approx([2, 0.5, 0.5])


def test_counts_are_whole_or_absent():
    part = Evaluation(1.0, 1.0, 2, 2, class_counts=((0, 0, 2),))
    assert Evaluation.total([part, replace(part, class_counts=None)]).class_counts is None
    wrong = [encode_reply(Reply("r0", ITEM, replace(part, class_counts=(cell,)))) for cell in ((0, 0, 0), (-2, 0, 1))]
    for data in (encode_reply(Reply("r0", ITEM, part))[:-12], *wrong):
        with pytest.raises(RunError):
            decode_reply("r0", ITEM, data)


def test_a_guest_may_send_the_counts_of_many_labels(tmp_path):
    logits, true = torch.tensor([[1.0, 1.0, -1.0], [1.0, 0.0, 1.0]])[:, :, None].expand(2, 3, 2000)
    config = configure(tmp_path, {"multi_label": True})
    assert len(sent(logits, true)) <= most_evaluation_bytes(config, {"labels": {"num_labels": 2000}})


def test_names_cannot_control_a_terminal_or_widen_a_table():
    report = ClassReporter({0: "a\x1b[2J\n\ud800", 1: "x" * 999, 2: "y" * 999}).report(((0, 1, 5), (2, 2, 1)))
    assert all(line.isprintable() and len(line) < 100 for line in class_details(report))
    assert all(line.isprintable() for line in class_summary(report | {"step": 3}))
