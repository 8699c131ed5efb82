"""The model gets the whole question and gives the whole answer, and what is cut all the same is marked."""

import json
import math
import re
from contextlib import chdir
from pathlib import Path
from statistics import fmean

import pytest
import torch

from launch.results.export import export
from launch.results.predictor import Predictor, forms_of
from launch.results.stored import open_run
from launch.training.train import train
from tests.support.chats import PLAIN, assistant, user
from tests.support.paths import MODEL
from tests.support.tables import LABELS, labeled_rows
from tests.support.without_ray import without_ray
from zoray.errors import DataError

pytestmark = pytest.mark.slow

CONTEXT = 256
FILLER = "Thank you for the kind words. "
WORDS = {"prompt": "{text}. It is", "label_words": {label: label for label in LABELS}}


class Trained:
    """A short run with its engine, and the code of its model card."""

    def __init__(self, folder, rows, task=None, **keys):
        (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        usual = {"model": str(MODEL), "optimizer": "adamw", "max_steps": 1, "replicas": 1, "run_name": "r"}
        task = {"train": "rows.jsonl", **(task or {})}
        (folder / "run.yaml").write_text(json.dumps(usual | keys | {"task": task}))
        with chdir(folder), without_ray():
            train("run.yaml", [])
            self.stored = open_run(str(folder / "runs" / "r"), "runs")
        self.predictor = Predictor(*self.stored, None)
        self.form = forms_of(*self.stored)[0]
        self._folder = folder

    def predict(self, *cells, **options):
        rows = [(cell if isinstance(cell, dict) else {self.form.columns[0]: cell}, "a row") for cell in cells]
        return [result for _, result in self.predictor.predict(self.form, rows, **options)]

    def card(self):
        export("r", str(self._folder / "export"), self.predictor.step, False, str(self._folder / "runs"))
        names = {"__name__": "card"}
        with chdir(self._folder / "export"):
            exec(re.search(r"```python\n(.*?)```", Path("README.md").read_text(), re.S)[1], names)
        return names


def test_a_text_is_read_up_to_the_context_and_numbered_classes_keep_their_numbers(tmp_path):
    rows = [row | {"label": LABELS.index(row["label"])} for row in labeled_rows(12)]
    run = Trained(tmp_path, rows)
    texts = [FILLER * count + ending for count in (14, 60) for ending in ("good", "bad")]
    assert run.stored[1].task.max_length < len(run.predictor.engine.tokenizer.encode(texts[0])) < CONTEXT
    results = run.predict(*texts)
    assert [result.cut for result in results] == [None, None, "input", "input"]
    assert results[0].probabilities != results[1].probabilities
    assert "context" in run.predictor.input_limit(run.form)
    card = run.card()
    rows = [{"text": text} for text in texts]
    assert [result.value for result in results] == card["predict"](rows) and set(card["LABELS"]) == {"0", "1", "2"}
    actual = torch.tensor([result.probabilities for result in results])
    torch.testing.assert_close(actual, card["scores"](rows).softmax(1), atol=1e-4, rtol=0)


@pytest.mark.parametrize("task", [{}, WORDS], ids=["head", "label words"])
def test_a_length_that_the_user_wrote_stays_a_limit(tmp_path, task):
    run = Trained(tmp_path, labeled_rows(12), task | {"max_length": 32})
    assert [result.cut for result in run.predict("film is good", FILLER * 8)] == [None, "input"]
    assert "task.max_length (32)" in run.predictor.input_limit(run.form)


def test_an_evaluation_reads_longer_rows_as_a_prediction_does(tmp_path):
    run = Trained(tmp_path, labeled_rows(12))
    rows = [{"text": FILLER * 14 + label, "label": label} for label in LABELS]
    (tmp_path / "test.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    stored = open_run(str(tmp_path / "runs" / "r"), "runs", overrides=[f"task.eval={tmp_path / 'test.jsonl'}"])
    classes = run.predictor.engine.classes
    results = zip(rows, run.predict(*rows), strict=True)
    losses = [-math.log(result.probabilities[classes.index(row["label"])]) for row, result in results]
    assert Predictor(*stored, None).evaluate().evaluation.loss == pytest.approx(fmean(losses), rel=1e-4)


@pytest.mark.release
def test_a_completion_runs_to_its_stop_unless_it_is_limited(tmp_path):
    answer = "Unplug the device, wait for ten minutes, check the fuse and the cable, plug it in again, hold the reset"
    answer += " button until the light turns green, and write to us again if it still does not work."
    rows = [{"prompt": f"My {thing} is broken.", "completion": f" {answer}"} for thing in ("lamp", "chair")]
    run = Trained(tmp_path, rows, {"max_length": 100}, learning_rate=0.01, batch_size=2, max_steps=60)
    assert len(run.predictor.engine.tokenizer.encode(answer)) > 50
    (whole,) = run.predict(rows[0])
    assert (whole.value, whole.cut) == (answer, None) and run.card()["predict"](rows[:1]) == [answer]
    limited, beyond = run.predict(rows[0], FILLER * 60, max_new_tokens=5)
    assert answer.startswith(limited.value) and limited.cut == "completion" and beyond.input_cut


CHATS = {
    "messages": lambda question: {"messages": [user(question), assistant("Sent to repair.")]},
    "prompt": lambda question: {"prompt": [user(question)], "completion": [assistant("Sent to repair.")]},
}


@pytest.mark.parametrize("column", CHATS)
def test_a_text_in_the_column_of_chats_is_the_users_message(tmp_path, column):
    run = Trained(tmp_path, [CHATS[column](f"My {thing} broke.") for thing in "abcd"], {"chat_template": PLAIN})
    rows = [{column: "My desk broke."}, {column: [user("My desk broke.")]}]
    as_text, as_chat = run.predictor.engine.questions(run.form).of([(row, "") for row in rows])
    assert as_text == as_chat and list(as_text.readings[0].tokens) == run.card()["prompt_tokens"](rows[0])
    with_others = rows[0] | {"id": 7, "image": "desk.png"}
    assert run.predict(with_others, max_new_tokens=4) == run.predict(rows[1], max_new_tokens=4)


@pytest.mark.every(2)
@pytest.mark.parametrize("trainable", ["lora", "head"])
def test_few_shot_examples_are_read_once_for_many_rows(tmp_path, trainable):
    keys = {"trainable": "head", "optimizer": None} if trainable == "head" else {}
    run = Trained(tmp_path, labeled_rows(12), WORDS | {"examples": 6, "max_length": 200}, **keys)
    texts = [row["text"] for row in labeled_rows(20, first=50)]
    run.predict(texts[0])
    counts = []
    embeddings = run.predictor.engine.network.model.get_input_embeddings()
    embeddings.register_forward_pre_hook(lambda _, inputs: counts.append(inputs[0].numel()))
    results = run.predict(*texts[:10], "", *texts[10:])
    assert isinstance(results.pop(10), DataError)
    card = run.card()
    rows = [{"text": text} for text in texts]
    assert sum(counts) < sum(len(card["encode"](row)[0][0]) for row in rows) / 3
    expected = torch.stack(card["scores"](rows)).softmax(1)
    torch.testing.assert_close(torch.tensor([one.probabilities for one in results]), expected, atol=1e-4, rtol=0)


def test_the_engine_leaves_the_weights_and_follows_their_change(tmp_path):
    run = Trained(tmp_path, labeled_rows(12), WORDS, learning_rate=0.01, max_steps=2)
    engine = run.predictor.engine
    before = {name: tensor.clone() for name, tensor in engine.network.model.state_dict().items()}
    (trained,) = run.predict("film is good")
    torch.testing.assert_close(engine.network.model.state_dict(), before, atol=0, rtol=0)
    for name, parameter in engine.network.model.named_parameters():
        if "lora_B" in name:
            parameter.data.zero_()
    engine.forget()
    (changed,) = run.predict("film is good")
    run.predictor = Predictor(*run.stored, 0)
    assert trained != changed == run.predict("film is good")[0]
