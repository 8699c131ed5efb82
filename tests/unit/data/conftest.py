"""A run file for data that a test writes."""

import json
import shutil

import pytest

from tests.support.chat_templates import ROLE_IN_BRACKETS
from tests.support.paths import MODEL
from zoray.run_file.load import load


@pytest.fixture
def configure(tmp_path):
    """Write files, as text or as rows of JSON, and load a run file whose `task.train` lists them."""
    shutil.copytree(MODEL, tmp_path / "model", ignore=shutil.ignore_patterns("*.safetensors"))
    (tmp_path / "model" / "chat_template.jinja").write_text(ROLE_IN_BRACKETS)

    def configure(files, *overrides):
        for name, rows in files.items():
            (tmp_path / name).write_text(rows if isinstance(rows, str) else "\n".join(map(json.dumps, rows)))
        (tmp_path / "run.yaml").write_text(json.dumps({"model": "model", "task": {"train": list(files)}}))
        return load(tmp_path / "run.yaml", overrides)

    return configure
