"""A model that thinks gets room for its thought and an answer, unless the user says otherwise."""

import json

import pytest

from tests.support.chat_templates import TEMPLATES
from tests.support.paths import MODEL
from zoray.run_file.load import RunFile
from zoray.run_file.row_length import context_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("template", "keys", "thinks"),
    [
        ("plain", {}, False),
        ("opens a thought", {}, True),
        ("closes the thought in the prompt", {}, True),
        ("closes the thought in the prompt", {"chat_template_kwargs": {"enable_thinking": False}}, False),
        ("opens a thought", {"max_new_tokens": 64}, False),
    ],
)
def test_the_default_of_new_tokens(template, keys, thinks, tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"prompt": "Count."}\n')
    task = {"train": "rows.jsonl", "reward": "zoray.rewards:valid_json", "chat_template": TEMPLATES[template], **keys}
    (tmp_path / "run.yaml").write_text(json.dumps({"model": str(MODEL), "optimizer": "adamw", "task": task}))
    config = RunFile(tmp_path / "run.yaml").complete()
    assert config.task.max_new_tokens == (min(2048, context_of(config) // 2) if thinks else 64)
    assert config.task.max_length > config.task.max_new_tokens
