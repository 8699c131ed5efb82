"""Zoray's scripts in docs/trl.md give valid runs of the method that they are named after."""

from __future__ import annotations

import re
from unittest.mock import Mock

import pytest

import zoray
from launch.program.arguments import as_arguments
from tests.support.manual import DOCS
from tests.support.paths import ROOT
from zoray.run_file.load import RunFile

SCRIPTS = dict(re.findall(r'```python title="(.+?)"\n(.*?)```', (DOCS / "trl.md").read_text("utf-8"), re.DOTALL))


@pytest.mark.parametrize(
    ("method", "row", "loss"),
    [
        ("SFT", {"prompt": "Return the", "completion": " list."}, "likelihood"),
        ("DPO", {"prompt": "Return the", "chosen": " list.", "rejected": " the."}, "dpo"),
        ("GRPO", {"prompt": "Return the"}, "policy_gradient"),
    ],
)
def test_a_ported_script_has_valid_keys(method, row, loss, tmp_path, monkeypatch):
    train = Mock()
    monkeypatch.setitem(vars(zoray), "train", train)
    names = {"MODEL": str(ROOT / "tests" / "model"), "rows": [row], "__name__": "__main__"}
    exec(SCRIPTS["GRPO's reward"] + SCRIPTS[f"{method} with Zoray"], names)
    overrides = as_arguments(train.call_args.kwargs, {}, None, tmp_path / "inputs").overrides
    config = RunFile(None, overrides).complete()
    assert (config.loss, config.trainable.lora.r, config.trainable.lora.lora_alpha) == (loss, 8, 16)
