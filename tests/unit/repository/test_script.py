"""`docs/plain.py`, the script without a cluster, as a user would run it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM

from tests.support.commands import PYTHON
from tests.support.paths import ROOT


@pytest.mark.release
@pytest.mark.parametrize("way", ["spsa", "muon", "adamw"])
def test_the_plain_script_learns(way: str, tmp_path: Path) -> None:
    command = [*PYTHON, ROOT / "docs" / "plain.py", ROOT / "tests" / "model", "11", way]
    done = subprocess.run(command, capture_output=True, text=True, check=True, cwd=tmp_path)
    before, after = (float(value) for value in re.findall(r"loss ([0-9.]+)", done.stdout))
    assert after < before - 0.1
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "plain-model").num_parameters() > 10**6
