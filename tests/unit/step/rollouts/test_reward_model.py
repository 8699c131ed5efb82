"""A model for sequence classification as a reward."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForSequenceClassification

from launch.joining.gate import Gate
from launch.program.arguments import as_arguments
from tests.support.paths import MODEL
from tests.support.prompts import opened
from tests.support.reward_model import TASK, classifier
from tests.support.reward_tasks import rewards_of
from zoray.errors import ModelError, RunError
from zoray.run.folder import RunFolder
from zoray.run_file.load import RunFile
from zoray.run_file.yaml12 import Document
from zoray.schema.fixed import changed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("prompt", "text"),
    [("Return the", "Return the{}"), ([{"role": "user", "content": "Hi"}], "user says Hi.assistant says {}.")],
)
def test_the_reward_is_the_logit_of_trls_text(prompt, text, tmp_path):
    model, tokenizer = classifier(tmp_path / "scorer")
    keys = {"reward": [str(tmp_path / "scorer"), "zoray.rewards:exact"], "reward_weights": [2, 1]}
    keys |= {} if isinstance(prompt, str) else {"chat_template": "{{ messages[0].content }}:"}
    config, task = opened(tmp_path, [{"prompt": prompt, "answer": "list"}], TASK | keys)
    answers = [" list", " name of it"]
    inputs = [tokenizer(text.format(answer), add_special_tokens=False, return_tensors="pt") for answer in answers]
    logits = [model(**each).logits.item() for each in inputs]
    assert rewards_of(task, answers, task.batch([0, 0]), 2) == pytest.approx(
        [2 * logits[0] + 1, 2 * logits[1]], abs=1e-5
    )
    assert config.reward_names[0] == "scorer" and config.functions == ("zoray.rewards:exact",)


def test_a_model_that_gives_no_one_number_is_refused(tmp_path):
    classifier(tmp_path / "two", labels=2)
    for folder, words in [(tmp_path / "two", "2 labels"), (MODEL, "no model for sequence classification")]:
        with pytest.raises(ModelError, match=words) as raised:
            opened(tmp_path, [{"prompt": "a"}], TASK | {"reward": str(folder)})
        assert raised.value.where == "task.reward"


def test_an_object_is_saved_with_the_run_and_may_move_with_it(tmp_path):
    model, _ = classifier(tmp_path / "scorer")
    keys = {"model": MODEL, "max_steps": 1, "output_dir": tmp_path / "runs"}
    keys["task"] = {"prompts": [{"prompt": "a"}], "reward": model}
    config = RunFile(None, as_arguments(keys, {}, None, tmp_path / "inputs").overrides).complete()
    saved = AutoModelForSequenceClassification.from_pretrained(config.task.reward)
    assert torch.equal(saved.score.weight, model.score.weight) and not config.functions
    folder = RunFolder.create(config, "run")
    shutil.move(tmp_path / "inputs", folder.path / "inputs")
    assert Path(folder.config().task.reward).is_dir() and not changed(config, folder.config())


@pytest.mark.parametrize(
    ("model", "is_site"), [("file:///srv/model", False), ("/srv/model", True), ("secret", True), ("org/name", True)]
)
def test_a_guest_opens_no_reward_model_that_it_would_not_open_as_a_model(model, is_site, tmp_path):
    config, _ = opened(tmp_path, [{"prompt": "a", "answer": "b"}], TASK | {"reward": "zoray.rewards:exact"})
    gate = Gate(RunFolder.create(config.model_copy(update={"output_dir": str(tmp_path)}), "run"), is_site, ())
    gate.admit(Document("run", {"task": {"reward": "zoray.rewards:exact"}}))
    with pytest.raises(RunError, match=r"task\.reward"):
        gate.admit(Document("run", {"task": {"reward": ["zoray.rewards:exact", model]}, "": "a" * 40}))
