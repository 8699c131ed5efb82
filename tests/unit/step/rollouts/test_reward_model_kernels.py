"""A reward model gets no kernel from the hub, as no other model does."""

import json
from contextlib import suppress

import pytest
import torch
from transformers.integrations import hub_kernels

from tests.support.prompts import opened
from tests.support.reward_model import TASK, classifier
from zoray.errors import ModelError

pytestmark = pytest.mark.slow


def test_the_kernel_that_its_config_names_is_not_fetched(tmp_path, monkeypatch):
    classifier(tmp_path / "scorer")
    file = tmp_path / "scorer/config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"attn_implementation": "someone/kernel@main"}))
    asked = []

    def download(name, **_):
        asked.append(name)
        raise FileNotFoundError(name)

    monkeypatch.setattr(hub_kernels, "get_kernel", download)
    monkeypatch.setattr(hub_kernels, "is_kernels_available", lambda *_, **__: True)
    _, task = opened(tmp_path, [{"prompt": "a"}], TASK | {"reward": str(tmp_path / "scorer")})
    with suppress(ModelError):
        task.objective.scoring.scorers[0].start(torch.device("cpu"))
    assert not asked
